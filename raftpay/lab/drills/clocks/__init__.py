"""What a node loads before anything else in a drill: a clock that can be wrong."""
