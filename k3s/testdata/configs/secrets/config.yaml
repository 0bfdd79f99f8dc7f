token: example
etcd-s3-session-token: example
