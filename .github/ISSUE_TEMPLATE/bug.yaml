name: Bug report
description: Something does not work as the manual says.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: Issues are public. For a vulnerability, follow SECURITY.md instead.
  - type: textarea
    id: problem
    attributes:
      label: What happened
      description: The commands that you ran, what they printed, and what you expected. Add a small manifest or Compose file that shows it, if you can.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: The output of `copepod version`, and the operating system that the command ran on.
      render: text
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Report
      description: >-
        Run `copepod report` and drop its archive here. If no server answers, run it as root on the machine that fails.
        The archive has no Secrets, but it has names, addresses and logs, so read it first.
