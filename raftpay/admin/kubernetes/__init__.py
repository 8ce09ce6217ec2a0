"""Generates what a deployment needs on Kubernetes: manifests, a kustomization, and the script that operates it."""
