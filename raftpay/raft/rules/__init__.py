"""Raft's rules. They take events and return messages, and have no socket, thread or event loop. engine.py combines them."""
