"""Settings for your own machine. The JSON routes have no login, so do not serve them to others."""

import os
from datetime import timedelta
from pathlib import Path

from django.core.management.utils import get_random_secret_key

SECRET_KEY = os.environ.get("SECRET_KEY") or get_random_secret_key()
ALLOWED_HOSTS = ["127.0.0.1", "localhost"]
ROOT_URLCONF = "market.urls"
TIME_ZONE = "UTC"
STATIC_URL = "/static/"
INSTALLED_APPS = [
    *(f"django.contrib.{name}" for name in ("admin", "auth", "contenttypes", "sessions", "messages", "staticfiles")),
    "raftpay.outbox.django",
    "shop",
]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
]
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "APP_DIRS": True,
        "OPTIONS": {
            "context_processors": [
                "django.template.context_processors.request",
                "django.contrib.auth.context_processors.auth",
                "django.contrib.messages.context_processors.messages",
            ]
        },
    }
]
if database := os.environ.get("PGDATABASE"):  # The driver reads PGHOST, PGUSER and the others by itself.
    DATABASES = {"default": {"ENGINE": "django.db.backends.postgresql", "NAME": database}}
else:
    options = {"transaction_mode": "IMMEDIATE", "timeout": 30}
    DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "market.sqlite3", "OPTIONS": options}}

RAFTPAY_OUTBOX = "shop.money.outbox"

WEBHOOK_SECRET = os.environ.get("WEBHOOK_SECRET", "example").encode()
BANK_FOLDER = Path("bank")
ESCROW_PERIOD = timedelta(days=14)
PAYOUT_MIN = 1000
