name: Bug
description: Something fails, hangs, or computes another result than the rules say
labels: [bug]
body:
  - type: textarea
    id: happened
    attributes:
      label: What happened, and what did you expect?
      description: With the whole error message, of every rank if you can.
    validations:
      required: true
  - type: textarea
    id: reproduce
    attributes:
      label: The shortest program that shows it
      render: python
  - type: textarea
    id: doctor
    attributes:
      label: Output of `python -m byzccl doctor`
      description: On the machine where it fails. It shows versions, the build, and what your network allows.
      render: text
    validations:
      required: true
  - type: textarea
    id: selftest
    attributes:
      label: The self-test's file, if several ranks or GPUs are involved
      description: Start `-m byzccl doctor --selftest --out selftest.json` with torchrun as you start your job, and attach the file.
