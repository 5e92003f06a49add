---
# Sets up the backup, the applications and the monitoring of a healthy cluster, and checks the result.

- name: Record that all nodes have the operator's rights and certificate
  ansible.builtin.import_tasks: record.yml
  delegate_to: localhost
  run_once: true
  become: false
  vars:
    ansible_become: false

- name: Install dqlite for the backup and the applications
  ansible.builtin.include_tasks: packages.yml
  when: inventory_hostname == dqlite_backup.machine or dqlite_own_applications | length > 0

# Only one process can write a backup.
- name: Stop the backup on its former machine
  ansible.builtin.systemd:
    name: dqlite-backup@all.service
    state: stopped
    enabled: false
  when: dqlite_machine.has_backup_unit and inventory_hostname != dqlite_backup.machine

- name: Set up the backup
  ansible.builtin.include_tasks: backup.yml
  when: inventory_hostname == dqlite_backup.machine

# The cluster would count it as late for ever.
- name: Retire the place that the backup has left
  ansible.builtin.command:
    argv: [dqlite, backup, "--retire={{ item }}"]
    # Without this, --check would not show the step.
    removes: /
  environment: "{{ dqlite_operator }}"
  loop: "{{ dqlite_status.continuous_backups | default([]) | map(attribute='location') | unique | list }}"
  when:
    - (item | regex_replace('@[^/]*', '') if item is match('s3://[^/]*@') else item) == dqlite_owner.backup | default('')
    - dqlite_owner.backup != dqlite_backup_location
  delegate_to: localhost
  run_once: true
  become: false
  vars:
    ansible_become: false

- name: Record the cluster to which the secrets belong
  ansible.builtin.copy:
    content: "{{ {'id': dqlite_status.cluster_id, 'servers': dqlite_servers, 'backup': dqlite_backup_location} | to_nice_json }}\n"
    dest: "{{ dqlite_owner_path }}"
    mode: "0600"
  when: not ansible_check_mode
  delegate_to: localhost
  run_once: true
  become: false
  vars:
    ansible_become: false

- name: Set up the applications
  tags: [applications]
  block:
    - name: Check the cluster
      ansible.builtin.import_tasks: status.yml

    - name: List the databases
      ansible.builtin.command: dqlite database list --json
      environment: "{{ dqlite_operator }}"
      register: dqlite_database_list
      when: dqlite_status.leader | default('', true) != ''
      delegate_to: localhost
      run_once: true
      become: false
      vars:
        ansible_become: false
      check_mode: false
      changed_when: false

    - name: Remember the databases and the active instances
      ansible.builtin.set_fact:
        dqlite_databases: >-
          {{ [] if dqlite_database_list is skipped
             else (dqlite_database_list.stdout | from_json).databases | map(attribute='name') | list }}
        dqlite_locks: "{{ dqlite_status.locks | default([]) }}"

    - name: Check all applications before one is changed
      ansible.builtin.include_tasks: application_checks.yml
      loop: "{{ dqlite_own_applications }}"
      loop_control:
        loop_var: dqlite_name

    - name: Create the directory of the applications' scripts
      ansible.builtin.file:
        path: /etc/dqlite/applications
        state: directory
        mode: "0755"
      when: dqlite_own_applications | length > 0

    - name: Write the script that requests a health URL
      ansible.builtin.copy:
        src: request-health.py
        dest: "{{ dqlite_health_script }}"
        mode: "0644"
      when: dqlite_apps | selectattr('name', 'in', dqlite_own_applications) | selectattr('health', 'defined') | list | length > 0

    - name: Remove the periodic jobs that the inventory does not have # noqa: command-instead-of-module
      ansible.builtin.shell:
        cmd: >-
          systemctl disable --now {{ item }}.timer; systemctl stop {{ item }}.service; systemctl reset-failed {{ item }}.service;
          rm -f {{ item }}.timer {{ item }}.service && systemctl daemon-reload
        chdir: /etc/systemd/system
        removes: /etc/systemd/system/{{ item }}.service
      vars:
        dqlite_own_jobs: >-
          {% set found = [] -%}
          {% for each in dqlite_apps if each.name in dqlite_own_applications -%}
          {% set _ = found.extend(['dqlite-job-%s@' | format(each.name)] | product(each.timers | map(attribute='name')) | map('join')) -%}
          {% endfor -%}
          {{ found }}
      loop: "{{ dqlite_machine.jobs | difference(dqlite_own_jobs) }}"

    - name: Set up each application
      ansible.builtin.include_tasks: application.yml
      loop: "{{ dqlite_application_names }}"
      loop_control:
        loop_var: dqlite_name

    - name: Stop the instances that the inventory does not have
      ansible.builtin.systemd:
        name: dqlite-app-{{ item }}.service
        state: stopped
        enabled: false
      loop: "{{ dqlite_machine.instances | list | difference(dqlite_own_applications) }}"

    - name: Stop their mounts
      ansible.builtin.systemd:
        name: dqlite-mount@{{ item }}.service
        state: stopped
        enabled: false
      loop: "{{ dqlite_machine.mounts | difference(dqlite_own_applications) }}"

- name: Let each node check the applications and the backup every minute
  when: dqlite_machine.is_node and not dqlite_machine.is_removed
  block:
    - name: Create the directory of node_exporter's textfile collector
      ansible.builtin.file:
        path: /var/lib/prometheus/node-exporter
        state: directory
        mode: "0755"

    - name: Write the settings of the check
      ansible.builtin.template:
        src: variables.j2
        dest: /etc/default/dqlite-status
        mode: "0644"
      vars:
        dqlite_variables: "{{ dqlite_checks }}"

    # With --check, a new machine lacks the unit.
    - name: Start the timer of the check
      ansible.builtin.systemd:
        name: dqlite-status.timer
        state: started
        enabled: true
      when: not ansible_check_mode or dqlite_machine.packages != ''

- name: Check the result
  tags: [applications]
  block:
    - name: Check the cluster, the applications and the backup
      ansible.builtin.import_tasks: status.yml
      vars:
        dqlite_status_settings: "{{ dqlite_checks }}"

    # A process that fails soon after each start can pass that check by chance.
    - name: Make sure that no unit keeps failing
      ansible.builtin.include_tasks: steady.yml
      vars:
        dqlite_units: "{{ dqlite_own_units + (['dqlite-backup@all.service'] if inventory_hostname == dqlite_backup.machine else []) }}"
      when: dqlite_units | length > 0 and not ansible_check_mode

    - name: Run dqlite status
      ansible.builtin.command: dqlite status
      environment: "{{ dqlite_operator | combine(dqlite_checks) }}"
      register: dqlite_summary
      delegate_to: localhost
      run_once: true
      become: false
      vars:
        ansible_become: false
      check_mode: false
      changed_when: false
      failed_when: dqlite_summary.rc != 0 and not ansible_check_mode and not dqlite_has_only_late_backups

    - name: Show the status
      ansible.builtin.debug:
        msg: "{{ dqlite_summary.stdout_lines + dqlite_summary.stderr_lines }}"
      run_once: true
