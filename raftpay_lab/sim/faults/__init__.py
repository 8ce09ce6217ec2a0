"""What goes wrong in a run: the plan of random faults, the ways to inject them, and the faults that last."""
