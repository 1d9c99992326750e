"""Queries the database and imports a task, as forms and views do."""

from django.db import connection

with connection.cursor() as cursor:
    cursor.execute("SELECT 1")

import shop.jobs  # noqa: F401

urlpatterns = []
