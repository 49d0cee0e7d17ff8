"""The scenarios. Each public function runs once on each side, in a project that has its name.

Scenarios run concurrently on one machine, so each needs its own published ports and names of external objects.
`images.py` defines the commands `serve`, `ask` and `can`.
"""
