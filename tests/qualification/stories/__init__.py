"""Stories: a seed draws what an operator does and what goes wrong, and rules judge the cluster from outside.

`plot` draws a story, and `telling` runs it on the `machines` of a local cluster. Its steps are in `team_steps`,
`data_steps`, `cluster_steps` and `world_steps`. The `witnesses` use the `application` meanwhile. At the end the
operator follows Copepod's `advice`, and `rules` judges what the witnesses saw.

Those are `bad_days`. The package `days` has ordinary days, which are the other of the two `kinds`. Both count what they
have checked in a `tally`, which `report` prints.
"""
