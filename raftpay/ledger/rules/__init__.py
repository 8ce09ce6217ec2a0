"""What each request may do to the tables, and its result."""
