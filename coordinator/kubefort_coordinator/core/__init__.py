"""The core: enrolment, PKI, desired state, the engine, the rollout, bootstrap, join, upgrade and reset.

It imports no feature, and reaches features only through core.feature.
"""
