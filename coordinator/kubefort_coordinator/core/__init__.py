"""The core: records, the journal and its runner, the publication of specs, identities, and the API.

It reaches `lifecycle` and `features` only through core.feature.
"""
