"""Tasks outside of the module `tasks`, for other backends."""

import logging

from flowfabric.django import task


@task(backend="bulk", queue="bulk", formerly="shop.gone.count")
def count(*words: str) -> int:
    logging.getLogger(__name__).warning("counting %s", words)
    return len(words)


@task(backend="far", queue_name="far", schedule="@yearly")
def clean() -> None:
    pass
