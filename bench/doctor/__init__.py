"""The doctor's model: recorded on real processes with injected faults, trained, and judged on held-out runs.

The held-out runs use other cluster sizes, loads and ways of injecting each fault. The model's form was also chosen on
those runs, and there is no third set, so its score overstates how well it does on other machines.
"""
