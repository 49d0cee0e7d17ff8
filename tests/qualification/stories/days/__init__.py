"""Ordinary days: two people and CI use a small cluster, and nothing goes wrong around them.

`shop` draws the main application, and `ledger` describes the others. `site` provides the machines and S3, and
`registry` serves images. `team` runs the commands of the `activities` and the `ledger_activities`, and `customers`
records what can be seen from outside. `rules` judges that record, and `kind` connects the parts.
"""
