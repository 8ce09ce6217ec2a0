"""Draws charts of throughput and latency for the demo, the benchmark and the drill reports. The package does no I/O.

`timeline` and `histogram` compute the figures. `terminal_chart` draws them as text, and `throughput_chart` and
`latency_chart` draw them as SVG. `canvas` has the parts that the charts share.
"""
