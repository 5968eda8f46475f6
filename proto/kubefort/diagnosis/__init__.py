"""The one judgement of cluster health, which `status`, `doctor`, the dashboard and the metrics present. No I/O."""
