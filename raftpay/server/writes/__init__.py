"""The path of a write, from its checks to its place in the log. admission.py lists the stages in order."""
