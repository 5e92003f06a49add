---
# Describes one dqlite cluster with its applications and its backup. Copy this file, edit it, and run:
#
#     ansible-playbook -i production.yml /usr/share/dqlite/ansible/dqlite.yml -e dqlite_new_cluster=true
#
# Later runs leave out the last option. The manual's page reference/deployment.md explains all settings.
dqlite:
  hosts:
    # A machine with a zone runs a node. Machines that can fail together have the same number.
    db1: {ansible_host: 10.0.0.1, dqlite_zone: 1}
    db2: {ansible_host: 10.0.0.2, dqlite_zone: 2}
    db3: {ansible_host: 10.0.0.3, dqlite_zone: 3}
    web1: {ansible_host: 10.0.0.11}
    web2: {ansible_host: 10.0.0.12}

  vars:
    # The account for SSH. It must be root, or be allowed to use sudo.
    ansible_user: admin

    # The directory on your machine with the packages dqlite-tools and dqlite-vfs.
    dqlite_packages: ~/dqlite/build/deb
    # The first run creates the certificates and the backup's key in ~/dqlite-certs on your machine. A second cluster
    # needs a name. It then gets ~/dqlite-certs-NAME, and `dqlite status -C NAME` selects it.
    # dqlite_cluster_name: staging
    # Metrics for Prometheus. The port has no authentication, so a node opens it only at its own address.
    dqlite_node_settings: {DQLITE_METRICS: "{{ dqlite_address }}:9101"}

    dqlite_backup:
      # The machine that runs the backup. If the place is a directory, choose a machine that is no node.
      machine: web2
      # A directory on that machine, or s3://BUCKET/PREFIX.
      place: /var/lib/dqlite-backup/all
      # For S3:
      # access_key_id: AKIAEXAMPLE
      # secret_access_key: "{{ lookup('env', 'AWS_SECRET_ACCESS_KEY') }}"
      # settings: {AWS_REGION: eu-central-1}

    # The applications must be installed on their machines already.
    dqlite_applications:
      - name: shop
        machines: [web1, web2]
        user: www-data
        directory: /srv/shop/v1
        # The path at which the application opens its SQLite database.
        file: /srv/shop/db.sqlite3
        # These commands run before the processes, at every start and every failover. They must be safe to repeat.
        before_start:
          - venv/bin/python manage.py migrate --no-input
        # These commands run together on one of the machines. They have the syntax of systemd's ExecStart=.
        processes:
          - venv/bin/gunicorn --bind 0.0.0.0:8000 shop.wsgi
          - venv/bin/python manage.py worker
        # The playbook waits for this URL. If it keeps failing later, the other machine takes over.
        health: http://localhost:8000/health
        # Periodic jobs, which run only where the application runs. The schedule is that of systemd's OnCalendar=.
        timers:
          - {name: sessions, schedule: "03:30", command: venv/bin/python manage.py clearsessions}
        # Further lines for the unit:
        # service: [EnvironmentFile=/etc/shop.env]
        # For a program with SQLite built in, such as Gitea:
        # mount: true
        # SQLite files that are not replicated:
        # local: ["cache-*.db"]
        # If the application has data already: the machine that has the file, and the units that use it.
        # move_from: web1
        # old_units: [shop.service, shop-worker.service]
