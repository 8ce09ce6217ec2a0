"""Pictures of payments over time, for the demo and the reports of drills. Pure.

`timeline` turns acknowledgements into gaps and rates, `plot` draws them as text and `svg` as a picture.
"""
