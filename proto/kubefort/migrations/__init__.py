"""All that Kubefort knows about the formats of its earlier versions.

    v1.py, v2.py, ...  convert stored data to the format with that number; `chain` runs them in order
    last_release.py    what the last release can read, for as long as a self-upgrade may return to it
    removed_names.py   the removed fields and commands, for errors that name their upgrade step

A migration edits JSON data, and imports no record class, because those describe only the newest format. It has:

    migrate_store(store)  converts the coordinator state, within the caller's transaction
    migrate_spec(spec)    converts an agent's spec.json in place; it must leave a newer spec as it is
    CONVERTS              the incompatible changes of the schemas that it takes care of, for `make lint`
"""
