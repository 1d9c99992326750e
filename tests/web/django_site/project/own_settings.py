"""The settings of the page, on a database of the test's."""

import json
import os

import django

from project.settings import *  # noqa: F403 -- as Django's own documentation has it
from project.settings import TASKS

SECRET_KEY = "test"
USE_TZ = True
DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", **json.loads(os.environ["PLACE"])}}
TASKS["default"]["QUEUES"] = ["default", "mail"]
TASKS["bulk"] = TASKS["default"] | {"QUEUES": ["bulk"]}
TASKS["far"] = {
    "BACKEND": "flowfabric.django.Backend",
    "QUEUES": ["far"],
    "OPTIONS": {"URL": "sqlite:///far.db"},
}
TASKS["dummy"] = {
    "BACKEND": f"{'django.tasks' if django.VERSION >= (6,) else 'django_tasks'}.backends.dummy.DummyBackend",
    "QUEUES": [],
}
ROOT_URLCONF = "project.urls"
TIME_ZONE = "Asia/Tokyo"
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"file": {"class": "logging.FileHandler", "filename": "shop.log", "delay": True}},
    "root": {"handlers": ["file"], "level": "WARNING"},
}
