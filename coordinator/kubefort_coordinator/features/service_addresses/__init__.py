"""Addresses for Services of type LoadBalancer: which Service gets which, and which nodes hold it."""
