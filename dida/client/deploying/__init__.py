"""Selects the files of an application, and deploys them. Read `deployments` first."""
