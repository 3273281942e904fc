apiVersion: v2
name: runstate
description: A self-hosted, Raft-replicated coordination cluster for agent swarms
type: application
version: 0.7.0
appVersion: 0.7.0
kubeVersion: ">=1.27.0-0"
