name: Bug report
description: Something doesn't work as documented.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: >
        Run `weave status` first, because it lists known problems with their remedies. Don't report
        a vulnerability here: use **Report a vulnerability** on the Security tab.
  - type: textarea
    id: problem
    attributes:
      label: What happened?
      description: Include the commands that you ran, their output, and what you expected instead.
    validations:
      required: true
  - type: textarea
    id: report
    attributes:
      label: Output of `weave report`
      description: >
        Run it as root on each affected host, and paste or attach the output. It contains host and
        container names and addresses, but not the password. If the daemon isn't running, attach
        the output of `weave logs` instead.
    validations:
      required: true
  - type: textarea
    id: versions
    attributes:
      label: Versions
      description: Paste the output of `weave version; docker version; uname -a`.
      render: text
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      description: >
        How many hosts are there, and are they in a swarm? Is there a firewall, NAT or VPN between
        them?
