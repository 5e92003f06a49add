---
# Runs the encrypted continuous backup of all databases on this machine.

- name: Give the backup its certificate
  ansible.builtin.copy:
    src: "{{ dqlite_secrets_path }}/{{ item }}"
    dest: /etc/dqlite/{{ item }}
    owner: root
    group: dqlite
    mode: "0640"
  loop: "{{ ['backup.crt', 'backup.key'] | reject('in', dqlite_pending_secrets) | list }}"
  diff: false

# The machine may have the only copy of a key that the backup needs. So a new file must contain all old keys.
- name: Give the backup its key
  ansible.builtin.copy:
    src: "{{ dqlite_secrets_path }}/backup-key.txt"
    dest: /etc/dqlite/backup-key.txt
    owner: root
    group: dqlite
    mode: "0640"
    validate: >-
      sh -c 'grep -s -o "^AGE-SECRET-KEY-[0-9A-Z]*" /etc/dqlite/backup-key.txt | while read -r key; do
      echo "$key" | grep -q -F -f - "$0"
      || { echo "The new backup-key.txt lacks a key of this machine, which was not replaced." >&2; exit 1; }; done' %s
  when: "'backup-key.txt' not in dqlite_pending_secrets"
  register: dqlite_backup_key
  diff: false

- name: Give the backup its credentials for S3
  ansible.builtin.copy:
    content: "{{ dqlite_s3_credentials }}"
    dest: /etc/dqlite/s3-credentials
    owner: root
    group: dqlite
    mode: "0640"
  when: dqlite_backup.access_key_id is defined
  register: dqlite_backup_credentials
  no_log: true
  diff: false

- name: Create the backup's directory
  ansible.builtin.file:
    path: "{{ dqlite_backup.place }}"
    state: directory
    owner: dqlite
    mode: "0700"
  when: not dqlite_backup.place.startswith('s3://') and not dqlite_machine.backup_has_files

# The settings may have secrets. Ansible's copies of earlier versions keep the mode that the file had.
- name: Find copies of the backup's settings
  ansible.builtin.find:
    paths: [/etc/default]
    patterns: [dqlite-backup@all*]
  register: dqlite_backup_copies

- name: Let only root read them
  ansible.builtin.file:
    path: "{{ item }}"
    mode: "0600"
  loop: "{{ dqlite_backup_copies.files | rejectattr('mode', 'eq', '0600') | map(attribute='path') | list }}"

- name: Write the backup's settings
  ansible.builtin.template:
    src: variables.j2
    dest: /etc/default/dqlite-backup@all
    mode: "0600"
    backup: true
  vars:
    dqlite_role_settings:
      BACKUP_PLACE: "{{ dqlite_backup.place }}"
      DQLITE_SERVERS: "{{ dqlite_servers }}"
      DQLITE_CERT: /etc/dqlite/backup.crt
      DQLITE_KEY: /etc/dqlite/backup.key
      DQLITE_ENCRYPTION_KEY: /etc/dqlite/backup-key.txt
    dqlite_variables: >-
      {{ dqlite_backup.settings | default({}) | combine(dqlite_role_settings,
         {'AWS_SHARED_CREDENTIALS_FILE': '/etc/dqlite/s3-credentials'} if dqlite_backup.access_key_id is defined else {}) }}
  register: dqlite_backup_file
  diff: false

- name: Create the directory for the backup's unit
  ansible.builtin.file:
    path: /etc/systemd/system/dqlite-backup@all.service.d
    state: directory
    mode: "0755"

- name: Point the backup's unit to its place
  ansible.builtin.template:
    src: backup.conf.j2
    dest: /etc/systemd/system/dqlite-backup@all.service.d/place.conf
    mode: "0644"

- name: Run the backup
  ansible.builtin.import_tasks: unit.yml
  vars:
    dqlite_unit: dqlite-backup@all.service
    dqlite_unit_files: [/etc/default/dqlite-backup@all, /etc/dqlite/backup-key.txt, /etc/dqlite/s3-credentials]
    dqlite_unit_results: ["{{ dqlite_backup_key }}", "{{ dqlite_backup_credentials }}", "{{ dqlite_backup_file }}"]
