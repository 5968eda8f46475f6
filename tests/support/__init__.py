"""Builders, fakes and checks that test suites, benchmarks and tools share."""
