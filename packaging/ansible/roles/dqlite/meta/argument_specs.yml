---
argument_specs:
  survey:
    short_description: Runs a dqlite cluster with its applications and its backup
    options:
      dqlite_packages:
        description: Directory on the operator's machine with the packages dqlite-tools and dqlite-vfs.
        required: true
      dqlite_cluster_name:
        description: Gives the cluster its own secrets and its own name for `dqlite -C`.
      dqlite_secrets:
        description: Directory on the operator's machine for the certificates and the backup's key.
      dqlite_client_env:
        description: File on the operator's machine from which the dqlite command takes this cluster.
      dqlite_new_cluster:
        description: Allows creating a cluster. Give it with -e for the first run, and not in the inventory.
        type: bool
      dqlite_lost_cluster:
        description: Lets this cluster take over the secrets of a lost one. Give it with -e for one run.
        type: bool
      dqlite_new_backup:
        description: Allows starting the backup anew at an empty place. Give it with -e for one run.
        type: bool
      dqlite_wait_seconds:
        description: Time that a unit gets to restart, and the cluster to become healthy after each step.
        type: int
      dqlite_zone:
        description: Makes a machine a node in the zone with this number.
        type: int
      dqlite_address:
        description: Host name or IP address at which the other machines reach a node.
      dqlite_port:
        description: TCP port of a node.
        type: int
      dqlite_removed:
        description: Takes a machine out of the cluster. It may be unreachable, and its data is not deleted.
        type: bool
      dqlite_node_settings:
        description: Further variables for /etc/default/dqlite.
        type: dict
      dqlite_backup:
        description: The encrypted continuous backup of all databases.
        type: dict
        required: true
        required_together: [[access_key_id, secret_access_key]]
        options:
          machine:
            description: The machine that runs the backup.
            required: true
          place:
            description: A directory on that machine, or s3://BUCKET/PREFIX.
            required: true
          access_key_id:
            description: Credentials for S3, unless the machine has a role of its own.
          # With no_log, Ansible's check would refuse a value from Ansible Vault. It prints no text anyway.
          secret_access_key:
            description: The secret of these credentials.
          settings:
            description: Further variables for the backup, such as DQLITE_KEEP and AWS_REGION.
            type: dict
      dqlite_applications:
        description: SQLite programs that use link files or mounts.
        type: list
        elements: dict
        required_by: {move_from: [old_units]}
        options:
          name:
            description: Name of the application, its database and its certificate.
            required: true
          machines:
            description: The machines that can run the application.
            type: list
            elements: str
            required: true
          user:
            description: The account under which the application runs.
            required: true
          directory:
            description: The working directory.
            required: true
          file:
            description: Absolute path at which the application opens its database.
            required: true
          processes:
            description: Commands that run together, in the syntax of ExecStart=. Each stays in the foreground.
            type: list
            elements: str
            required: true
          before_start:
            description: Commands that run under the lock before the processes, at every takeover.
            type: list
            elements: str
          health:
            description: URL at which the application answers on its own machine if it works.
          mount:
            description: Gives the application a mount instead of a link file, because it has SQLite built in.
            type: bool
          local:
            description: Patterns for the SQLite files that are not replicated.
            type: list
            elements: str
          timers:
            description: Periodic jobs, which run on the machine that has the lock.
            type: list
            elements: dict
            options:
              name:
                description: Name of the job.
                required: true
              schedule:
                description: When the job runs, in the syntax of OnCalendar=.
                required: true
              command:
                description: The job, in the syntax of ExecStart=.
                required: true
          service:
            description: Further lines for the section [Service] of the application's unit.
            type: list
            elements: str
          removed:
            description: Stops the application on all machines. Its database stays.
            type: bool
          move_from:
            description: The machine whose SQLite file becomes the database.
          old_units:
            description: Units that have run the application so far. They are stopped and disabled.
            type: list
            elements: str
