# Settings shared by all three instances. Names, ports and Kontiki endpoints come from the
# environment; see cluster.py.
scope: demo

bootstrap:
  dcs:
    # A primary that does not renew its lock for `ttl` seconds is replaced. These are the
    # shortest timeouts that Patroni allows with a renewal interval of 5 seconds.
    ttl: 20
    loop_wait: 5
    retry_timeout: 5
    # A commit is acknowledged only after a second instance has it.
    synchronous_mode: true
    synchronous_mode_strict: true
    postgresql:
      use_pg_rewind: true
  initdb:
    - encoding: UTF8
    - data-checksums

postgresql:
  authentication:
    superuser: {username: postgres}
    replication: {username: replicator}
  # Trust all local connections. Set passwords in production.
  pg_hba:
    - host all all 127.0.0.1/32 trust
    - host replication all 127.0.0.1/32 trust
  parameters:
    unix_socket_directories: ""
    shared_buffers: 32MB
