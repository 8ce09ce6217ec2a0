"""A gateway under pauses, overload and many tokens, directly and behind real proxies."""
