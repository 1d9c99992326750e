"""Imports a task, as views do."""

import shop.jobs  # noqa: F401

urlpatterns = []
