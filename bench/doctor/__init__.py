"""The doctor's model: recorded on real processes with injected faults, trained, and judged on held-out runs."""
