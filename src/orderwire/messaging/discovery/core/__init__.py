"""Membership and endpoint discovery without I/O: FDP/1, BiFDP and their baselines. [S002]

A *MAP* is a participant's announcement: its data and all its endpoints. A *header* (`Row`) holds
its incarnation, MAP version, heartbeat counter and the age of its latest *evidence* of liveness.
`fdp` is the entry point; `roster` is the membership table.

Tags such as `[FDP/1 R11]` cite a rule (R), gap (D), property (P) or section of
docs/design/discovery.md, which also has the numbered decisions. `S002` tags cite items of
docs/papers/S002.toml, which indexes the FDP paper.
"""
