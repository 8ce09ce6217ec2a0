"""SQL over sealed history, and the tables of an export."""
