---
# Waits until `dqlite status` finds no problem, and otherwise ends the run. Its result is in dqlite_status.
# dqlite_status_settings may have the variables of further options.

- name: Ask the cluster from the operator's machine
  delegate_to: localhost
  run_once: true
  become: false
  vars:
    ansible_become: false
  block:
    - name: Wait until the cluster is healthy
      ansible.builtin.command:
        argv:
          - dqlite
          - status
          - --json
          - --require-members={{ dqlite_servers }}
          - --wait={{ 0 if ansible_check_mode else dqlite_wait_seconds }}s
      environment: "{{ dqlite_operator | combine(dqlite_status_settings | default({})) }}"
      register: dqlite_status_command
      check_mode: false
      changed_when: false
      failed_when: not dqlite_status_command.stdout.startswith('{')

    - name: Read the cluster's status
      ansible.builtin.set_fact:
        dqlite_status: "{{ dqlite_status_command.stdout | from_json }}"

    # With --check, the steps that would cure a problem have not happened.
    - name: Stop at a problem
      ansible.builtin.fail:
        msg: >-
          The run stops here, because dqlite status reports:
          {{ dqlite_status.problems | default([dqlite_status.error | default('')]) | join(' ') }}
      when: dqlite_status_command.rc != 0 and not ansible_check_mode and not dqlite_has_only_late_backups
