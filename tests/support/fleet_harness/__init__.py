"""The reference fleet: 20 enrolled robots with 200 topics and 400 messages per second each.

`recording` has the reference robot's messages, and `messages` gives them new times and readings.
`traffic` schedules them, and `robots` passes them to a real `bridge` or to the `mirror` of one.
`site` runs the robots with the fleet guide's server, and `own_engines` with a team's brokers, Spark
cluster and object store, which get `disruptions`. `checker` compares the tables with what the
robots have published.
"""
