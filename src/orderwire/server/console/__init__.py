"""The read-only web console: participants, brokers, messages and audits.

The console must not disturb what it shows. It joins discovery without readers (`observer`),
requests counters and copies of samples from the participants (`participants`, `following`), and
reads the log without committing offsets. `guard` checks each request before `app` routes it.

The pages fail independently: a route whose source is unreachable returns 503 with the reason.
`health` combines the sources into one verdict, and `static/live.js` keeps every page up to date.
"""
