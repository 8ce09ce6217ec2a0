"""Generates what a site needs on Kubernetes: manifests, a kustomization, and the script that operates it."""
