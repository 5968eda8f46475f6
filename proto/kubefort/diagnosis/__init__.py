"""The few judgements that kfctl shares with the coordinator, which makes all others."""
