"""The rules of drains and rollouts, as pure functions of one view of the cluster.

    reader.py     the API -> a View; the only module here that does I/O
    view.py       what the rules know about nodes, pods, workloads, budgets and volumes
    drain.py      view -> which pods of a node go now, and what holds the others
    placement.py  view -> where the scheduler can put a pod
    batches.py    view -> the hosts that go next
    health.py     view and baseline -> what the gate `pods` waits for
    forecast.py   all of these, over all hosts in order -> the plan's warnings and questions

docs/tasks/rollouts.md states the rules in one table. rollout.drain and rollout.pods_gate act on them.
"""
