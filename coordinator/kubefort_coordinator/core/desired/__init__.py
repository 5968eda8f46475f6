"""Desired state: render stored records into NodeSpecs and publish them."""
