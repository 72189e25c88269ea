apiVersion: v2
name: calamus
description: A replicated, transactional key/value database that you can run in place of etcd
type: application
version: 0.2.0
appVersion: 0.2.0
# The job's podFailurePolicy needs 1.26.
kubeVersion: ">=1.26.0-0"
keywords: [database, etcd, raft]
annotations:
  licenses: Apache-2.0
