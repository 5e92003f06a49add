---
# Runs on the operator's machine. First refuses whatever could cost data, and then creates the secrets.

- name: Look for dqlite and age-keygen
  ansible.builtin.shell: command -v age-keygen && dqlite link --show=file --help
  register: dqlite_tools
  check_mode: false
  changed_when: false
  failed_when: false

- name: Refuse to work without them
  ansible.builtin.fail:
    msg: Install age, and the package dqlite-tools that belongs to this playbook, on the machine that runs Ansible.
  when: dqlite_tools.rc != 0

- name: Find the packages
  ansible.builtin.find:
    paths: ["{{ dqlite_packages_path }}"]
    patterns: [dqlite-tools_*.deb, dqlite-vfs_*.deb]
    get_checksum: true
  register: dqlite_debs

- name: Refuse missing or ambiguous packages
  ansible.builtin.fail:
    msg: "{{ dqlite_packages_path }} must have exactly one file {{ item[0] }}_VERSION_{{ item[1] }}.deb."
  loop: >-
    {{ ['dqlite-tools', 'dqlite-vfs']
       | product(dqlite_machines | rejectattr('is_removed') | map(attribute='architecture') | unique) | list }}
  when: dqlite_debs.files | selectattr('path', 'search', '/%s_[^/]*_%s[.]deb$' | format(item[0], item[1])) | list | length != 1

- name: Find the secrets
  ansible.builtin.set_fact:
    dqlite_known_secrets: >-
      {{ query('fileglob', dqlite_secrets_path ~ '/*') | map('basename') | list if dqlite_secrets_path is directory else [] }}

- name: Refuse to replace lost secrets
  ansible.builtin.fail:
    msg: >-
      {{ dqlite_secrets_path }} lacks {{ dqlite_lost | join(', ') }}, which the cluster has. Nothing was changed,
      because new secrets would not work with it. Correct dqlite_secrets, restore the directory from your copy,
      or fetch the files from /etc/dqlite on the machines.
  vars:
    dqlite_lost: >-
      {{ (dqlite_machines | map(attribute='secrets') | map('list') | flatten
          + (['cluster.crt', 'cluster.key'] if dqlite_cluster_exists else []))
         | difference(dqlite_known_secrets) | sort }}
  when: dqlite_lost | length > 0

- name: Refuse to create a cluster that nobody has asked for
  ansible.builtin.fail:
    msg: >-
      No node has data, so nothing was changed. To create a new, empty cluster, add -e dqlite_new_cluster=true.
      If there was a cluster, check that its disks are mounted at /var/lib/dqlite. If it is lost, follow
      "Recover from the loss of all nodes" in the manual.
  when: not dqlite_cluster_exists and not dqlite_new_cluster | bool

- name: Refuse to replace all nodes at once
  ansible.builtin.fail:
    msg: Only removed nodes have data, so nothing was changed. Keep at least one of them for this run.
  when: dqlite_cluster_exists and dqlite_nodes | selectattr('has_data') | list | length == 0

- name: Look at the backup's place
  vars:
    dqlite_needs_empty_place: "{{ not dqlite_cluster_exists or 'backup-key.txt' not in dqlite_known_secrets }}"
    # A directory of secrets from 0.4.0 has no record, and its cluster has had a backup.
    dqlite_needs_history: >-
      {{ not dqlite_needs_empty_place and not dqlite_new_backup | bool and dqlite_owner.backup | default('unknown') != '' }}
    dqlite_is_bucket: "{{ dqlite_backup.place.startswith('s3://') }}"
    dqlite_listing: "{{ dqlite_bucket.stdout | default('{}', true) | from_json }}"
    # A mistyped place must not pass because the bucket cannot be listed from here.
    dqlite_is_unseen_place: "{{ 'backup' in dqlite_owner and dqlite_bucket.rc | default(0) != 0 }}"
    dqlite_place_is_empty: >-
      {{ dqlite_listing.code | default('') == 'empty' if dqlite_is_bucket
         else not hostvars[dqlite_backup.machine].dqlite_machine.backup_has_files }}
  block:
    # The credentials go through standard input, because Ansible prints the environment with -vvv.
    - name: Look into the bucket
      ansible.builtin.command:
        argv:
          - sh
          - -c
          - >-
            read -r id; read -r secret;
            [ -z "$id" ] || { export AWS_ACCESS_KEY_ID="$id" AWS_SECRET_ACCESS_KEY="$secret"; unset AWS_SESSION_TOKEN; };
            exec dqlite backup list --json "$0"
          - "{{ dqlite_backup.place }}"
        stdin: "{{ dqlite_backup.access_key_id | default('') }}\n{{ dqlite_backup.secret_access_key | default('') }}"
      environment: "{{ dqlite_backup.settings | default({}) | dqlite_plain }}"
      register: dqlite_bucket
      when:
        - dqlite_is_bucket
        - dqlite_needs_empty_place or dqlite_needs_history and dqlite_owner.backup | default('') != dqlite_backup_location
      no_log: true
      check_mode: false
      changed_when: false
      failed_when: false

    - name: Refuse a place that is not empty
      ansible.builtin.fail:
        msg: >-
          {{ 'The key backup-key.txt is missing' if dqlite_cluster_exists else 'No node has data' }}, but
          {{ dqlite_backup.place }} is not known to be empty, so nothing was changed.
          {{ 'Restore the key from your copy, or choose a new place for the backup.' if dqlite_cluster_exists
             else 'If it has the backup of a lost cluster, follow "Recover from the loss of all nodes" in the manual.' }}
          {{ dqlite_listing.error | default(dqlite_bucket.stderr | default('')) }}
      when: dqlite_needs_empty_place and not dqlite_place_is_empty

    # The backup of a cluster without databases has no files.
    - name: Ask whether the backup should have files
      ansible.builtin.command: dqlite database list --json --timeout=10s
      environment: "{{ dqlite_operator }}"
      register: dqlite_backed_up
      when: dqlite_needs_history and (dqlite_place_is_empty or dqlite_is_unseen_place)
      check_mode: false
      changed_when: false
      failed_when: false

    - name: Remember whether the backup would start anew
      ansible.builtin.set_fact:
        dqlite_loses_history: >-
          {{ dqlite_backed_up is not skipped
             and (dqlite_backed_up.rc != 0 or (dqlite_backed_up.stdout | from_json).databases | length > 0) }}

- name: Make sure that a changed certificate belongs to this cluster
  when: dqlite_cluster_exists
  block:
    - name: Read the certificate's checksum
      ansible.builtin.stat:
        path: "{{ dqlite_secrets_path }}/cluster.crt"
      register: dqlite_certificate

    - name: Ask the nodes with that certificate
      ansible.builtin.command: dqlite status --json
      environment: "{{ dqlite_operator }}"
      register: dqlite_trial
      when: >-
        dqlite_nodes | selectattr('has_data') | map(attribute='secrets') | map('dict2items') | flatten
        | selectattr('key', 'eq', 'cluster.crt') | selectattr('value', 'eq', dqlite_certificate.stat.checksum)
        | list | length == 0
      check_mode: false
      changed_when: false
      failed_when: false

    - name: Refuse the certificate of another cluster
      ansible.builtin.fail:
        msg: >-
          No node has or accepts {{ dqlite_secrets_path }}/cluster.crt, so nothing was changed. Check
          dqlite_secrets. To renew the certificate, follow "Rotate the cluster certificate" in the manual.
          The reason: {{ (dqlite_trial.stdout | from_json).error }}
      when: dqlite_trial is not skipped and 'error' in dqlite_trial.stdout | from_json

- name: Make sure that the secrets and the machines belong to this cluster
  ansible.builtin.import_tasks: owner_checks.yml

- name: Refuse to start the backup anew
  ansible.builtin.fail:
    msg: >-
      {{ dqlite_backup.machine }} finds no backup at {{ dqlite_backup.place }}, so nothing was changed. A new one could
      not restore or undo anything earlier. Correct the place, mount its disk, or copy the old backup there. To start a
      new backup, add -e dqlite_new_backup=true.
      {{ (dqlite_bucket.stdout | default('{}', true) | from_json).error | default('') }}
  when: dqlite_loses_history

- name: Read the checksums of the rights and the certificate
  ansible.builtin.import_tasks: checksums.yml

- name: Refuse to undo a change of the rights or of the certificate
  ansible.builtin.fail:
    msg: >-
      {{ item[0].name }} has a version of /etc/dqlite/{{ item[1] }} that was not installed from
      {{ dqlite_secrets_path }}, so nothing was changed. Your copy may be outdated, and could undo a revocation.
      Compare the two files, and bring yours up to date. If they must still differ, confirm that with:
      echo {{ item[0].secrets[item[1]] }} >> {{ dqlite_record_path | quote }}
  loop: "{{ dqlite_nodes | product(dqlite_access_files) | list }}"
  loop_control:
    label: "{{ item[0].name }}: {{ item[1] }}"
  vars:
    dqlite_recorded: "{{ lookup('file', dqlite_record_path).split() if dqlite_record_path is file else [] }}"
  when: item[1] in item[0].secrets and item[0].secrets[item[1]] not in dqlite_own_checksums + dqlite_recorded

- name: Refuse to redirect the operator's commands
  ansible.builtin.fail:
    msg: >-
      {{ dqlite_client_env_path }} selects another cluster, so nothing was changed. Give this cluster a
      dqlite_cluster_name of its own, or remove that file.
  when: dqlite_client_env_path is file and dqlite_operator.DQLITE_CERT | quote not in lookup('file', dqlite_client_env_path)

- name: Create the directory of the secrets
  ansible.builtin.file:
    path: "{{ dqlite_secrets_path }}"
    state: directory
    mode: "0700"
  when: dqlite_secrets_path is not directory

- name: Reserve the secrets for the new cluster
  ansible.builtin.copy:
    content: "{{ {'id': '', 'servers': dqlite_servers, 'backup': ''} | to_nice_json }}\n"
    dest: "{{ dqlite_owner_path }}"
    mode: "0600"
  when: not ansible_check_mode and (not dqlite_cluster_exists or 'backup-key.txt' not in dqlite_known_secrets)

- name: Create the certificates and the backup's key
  ansible.builtin.command:
    cmd: "{{ item.command }}"
    chdir: "{{ dqlite_secrets_path if dqlite_secrets_path is directory else omit }}"
    creates: "{{ dqlite_secrets_path }}/{{ item.file }}"
  # Variables of the operator's shell must not choose the certificate that signs.
  environment: {DQLITE_CERT: "", DQLITE_KEY: ""}
  vars:
    dqlite_creations: >-
      {% set all = [{'file': 'cluster.crt', 'command': 'dqlite certificate cluster'},
                    {'file': 'backup-key.txt', 'command': 'age-keygen -o backup-key.txt'},
                    {'file': 'backup.crt', 'command': 'dqlite certificate client backup --rights dump --database *'}] -%}
      {% for name in dqlite_application_names -%}
      {% set _ = all.append({'file': name ~ '.crt', 'command': 'dqlite certificate client %s --database %s' | format(name, name)}) -%}
      {% endfor -%}
      {{ all }}
  loop: "{{ dqlite_creations | rejectattr('file', 'in', dqlite_known_secrets) | list }}"
  loop_control:
    label: "{{ item.file }}"

# The certificate is replaced last, so that a run which was interrupted renews it again.
- name: Renew the client certificates that expire soon
  ansible.builtin.shell:
    cmd: >-
      rm -f .renewed.crt .renewed.key && dqlite certificate client {{ item }} --out .renewed
      && mv .renewed.key {{ item }}.key && mv .renewed.crt {{ item }}.crt
    chdir: "{{ dqlite_secrets_path }}"
    # Without this, --check would not show the step.
    removes: /
  environment: {DQLITE_CERT: "", DQLITE_KEY: ""}
  loop: "{{ (['backup'] + dqlite_application_names) | dqlite_expiring(dqlite_secrets_path) }}"

# After an interrupted run, each node has either its present files or the operator's.
- name: Record the versions that the nodes may have from now on
  ansible.builtin.import_tasks: record.yml
  vars:
    dqlite_former_checksums: >-
      {{ dqlite_nodes | map(attribute='secrets') | map('dict2items') | flatten
         | selectattr('key', 'in', dqlite_access_files) | map(attribute='value') | list }}

- name: Create the directory of client.env
  ansible.builtin.file:
    path: "{{ dqlite_client_env_path | dirname }}"
    state: directory
    mode: "0700"
  when: dqlite_client_env_path | dirname is not directory

- name: Write client.env
  ansible.builtin.template:
    src: variables.j2
    dest: "{{ dqlite_client_env_path }}"
    mode: "0600"
  vars:
    dqlite_variables: "{{ dqlite_operator | dict2items | selectattr('value') | items2dict }}"
