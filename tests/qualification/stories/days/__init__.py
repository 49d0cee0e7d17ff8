"""Ordinary days: two people and CI use a small cluster, and nothing goes wrong around them.

`shop` draws the application, `site` provides the machines and S3, `team` runs the commands of the `activities`, and
`customers` records what can be seen from outside. `rules` judges that record, and `kind` connects the parts.
"""
