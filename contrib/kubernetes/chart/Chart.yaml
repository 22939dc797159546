apiVersion: v2
name: weave
description: Network for pods without a central store, with network policy; successor of Weave Net
version: 3.0.0-beta.1
appVersion: 3.0.0-beta.1
kubeVersion: ">=1.20.0-0"
