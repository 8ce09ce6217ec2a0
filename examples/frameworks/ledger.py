"""The one Client of a Django or Celery process. All threads share it, and each forked worker connects anew."""

from raftpay import Client

client = Client.from_env()
