apiVersion: v2
name: palyra
description: A replicated control plane for fleets of remote machines
version: 0.5.0
appVersion: 0.5.0
kubeVersion: ">=1.26.0-0"
