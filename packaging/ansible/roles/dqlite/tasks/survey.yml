---
# Checks the inventory, and finds out what each machine has. Changes nothing.

- name: Refuse a misspelt variable
  ansible.builtin.fail:
    msg: The role has no variable {{ dqlite_unknown | join(', ') }}, so nothing was changed. Check the spelling.
  vars:
    dqlite_unknown: "{{ hostvars[inventory_hostname] | select('match', 'dqlite_') | difference(dqlite_settings) }}"
  when: dqlite_unknown | length > 0

- name: Refuse values that would not mean what they say
  ansible.builtin.fail:
    msg: "{{ dqlite_mistakes | join(' ') }} Nothing was changed."
  vars:
    dqlite_mistakes: "{{ dqlite_applications | dqlite_find_mistakes(dqlite_backup, dqlite_node_settings) }}"
  when: dqlite_mistakes | length > 0

- name: Check the inventory
  run_once: true
  block:
    - name: Refuse --limit
      ansible.builtin.fail:
        msg: Leave out --limit. The role must see all machines to know whether a step is safe.
      when: ansible_play_hosts_all | length != groups.dqlite | length

    - name: Refuse a name that does not suit a file
      ansible.builtin.fail:
        msg: dqlite_cluster_name must have only lower-case letters, digits and hyphens, and must not be "client".
      when: dqlite_cluster_name is not string or dqlite_cluster_name is not match('(?!client$)([a-z][a-z0-9-]*)?$')

    - name: Check the backup's settings
      ansible.builtin.assert:
        that:
          - dqlite_backup.place is match('/|s3://.')
          - dqlite_backup.place is not match('/+(var/+)?tmp(/|$)')
          - dqlite_backup.secret_access_key | default('none given') | string | length > 0
          - "'AWS_SECRET_ACCESS_KEY' not in dqlite_backup.settings | default({})"
        fail_msg: >-
          The backup's place must be s3://BUCKET/PREFIX, or an absolute path outside /tmp and /var/tmp, where the
          system deletes old files. Credentials belong into access_key_id and secret_access_key, which must not be empty.
        quiet: true

    - name: Check the applications' settings
      ansible.builtin.fail:
        msg: "The application {{ dqlite_name }} needs {{ dqlite_needs | reject('eq', '') | join(', and ') }}."
      vars:
        dqlite_strangers: "{{ dqlite_app.machines | difference(groups.dqlite) }}"
        dqlite_file_users: >-
          {{ dqlite_apps | selectattr('file', 'eq', dqlite_app.file) | map(attribute='machines')
             | map('intersect', dqlite_app.machines) | select | list }}
        dqlite_needs:
          - "{{ '' if dqlite_name is match('[a-z][a-z0-9-]*$') else 'a name of lower-case letters, digits and hyphens' }}"
          - "{{ 'another name' if (dqlite_application_names + ['dqlite', 'cluster', 'backup']).count(dqlite_name) > 1 else '' }}"
          - "{{ 'a file that no other application has' if dqlite_file_users | length > 1 else '' }}"
          - "{{ '' if dqlite_app.file is abs and dqlite_app.directory is abs else 'absolute paths in file and directory' }}"
          - "{{ 'a machine' if dqlite_app.machines | length == 0 else '' }}"
          - "{{ 'a process' if dqlite_app.processes | length == 0 else '' }}"
          - "{{ 'machines of the inventory, not %s' | format(dqlite_strangers | join(', ')) if dqlite_strangers else '' }}"
      when: dqlite_needs | reject('eq', '') | list | length > 0
      loop: "{{ dqlite_application_names }}"
      loop_control:
        loop_var: dqlite_name

- name: Refuse settings that the role makes itself
  ansible.builtin.fail:
    msg: dqlite_node_settings cannot set the directory, the addresses, the zone or the certificate.
  when: dqlite_node_settings | select('match', 'DQLITE_(DIR|CLUSTER|JOIN|ADDRESS|FAILURE_DOMAIN|CERT|KEY)$') | list | length > 0

- name: Look at the machine
  ansible.builtin.script:
    cmd: survey.py {{ dqlite_question | to_json | quote }}
    executable: python3
  vars:
    dqlite_question:
      backup_place: "{{ dqlite_backup.place }}"
      secrets: "{{ dqlite_secret_names }}"
      applications: >-
        {% set found = [] -%}
        {% for each in dqlite_apps if inventory_hostname in each.machines -%}
        {% set _ = found.append({'name': each.name, 'user': each.user, 'file': each.file,
                                 'old_units': each.old_units}) -%}
        {% endfor -%}
        {{ found }}
  register: dqlite_survey
  # With only the first of these, any_errors_fatal would end the run at a removed machine that is unreachable.
  ignore_unreachable: true
  ignore_errors: true
  check_mode: false
  changed_when: false

- name: Refuse to work without a machine
  ansible.builtin.fail:
    msg: >-
      {{ inventory_hostname }} cannot be reached, so nothing was changed. If it is lost for good, give it
      "dqlite_removed: true" in the inventory. The reason: {{ dqlite_survey.msg }}
  when: dqlite_survey is unreachable and not dqlite_removed | bool

- name: Refuse to work without knowing a machine
  ansible.builtin.fail:
    msg: "{{ inventory_hostname }} cannot be examined, so nothing was changed. It needs python3, and sudo must work."
  when: dqlite_survey is not unreachable and dqlite_survey is failed

- name: Record what the machine has
  ansible.builtin.set_fact:
    dqlite_machine: "{{ dqlite_found | combine(dqlite_wanted) }}"
  vars:
    dqlite_found: >-
      {{ {'has_data': false, 'runs_node': false, 'secrets': {}, 'instances': {}}
         if dqlite_survey is unreachable else dqlite_survey.stdout_lines | select('match', '[{]') | first | from_json }}
    dqlite_wanted:
      name: "{{ inventory_hostname }}"
      address: "{{ ('[%s]:%s' if ':' in dqlite_address else '%s:%s') | format(dqlite_address, dqlite_port) }}"
      is_node: "{{ dqlite_zone is defined }}"
      is_removed: "{{ dqlite_removed | bool }}"

- name: Refuse a node with a data directory elsewhere
  ansible.builtin.fail:
    msg: /etc/default/dqlite sets DQLITE_DIR, but the role knows only /var/lib/dqlite. Nothing was changed.
  when: dqlite_machine.is_node and dqlite_machine.has_other_directory | default(false)

- name: Check the machines of the inventory
  run_once: true
  block:
    - name: Check the nodes
      ansible.builtin.assert:
        that:
          - dqlite_nodes | length not in [0, 2]
          - (dqlite_servers.split(',') + dqlite_leaving) | unique | length == dqlite_nodes | length + dqlite_leaving | length
        fail_msg: >-
          A cluster needs three or more machines with a dqlite_zone, or one for a trial, and each needs an address
          of its own. The inventory has {{ dqlite_nodes | map(attribute='name') | join(', ') | default('none', true) }}.
          To replace a machine, add its successor in the same run. If the successor has the same address, leave
          the inventory as it was.
        quiet: true

    - name: Refuse a backup without a machine
      ansible.builtin.fail:
        msg: The backup's machine {{ dqlite_backup.machine }} is removed, or is not in the inventory. Choose another.
      when: dqlite_backup.machine not in dqlite_staying

    # Otherwise an application could lose its waiting instance, and the alert that reports this.
    - name: Refuse an application on a removed machine
      ansible.builtin.fail:
        msg: >-
          The application {{ dqlite_name }} has the removed machine
          {{ dqlite_app.machines | difference(dqlite_staying) | join(', ') }} in machines, so nothing was changed. Put
          its successor there. If you only delete it and one machine is left, the application cannot fail over.
      loop: "{{ dqlite_application_names }}"
      loop_control:
        loop_var: dqlite_name
      when: dqlite_app.machines | difference(dqlite_staying) | length > 0

    - name: Refuse to stop an application that the inventory has lost
      ansible.builtin.fail:
        msg: >-
          The inventory lacks the application {{ dqlite_unlisted | join(', ') }}, so nothing was changed. To stop it
          for good, list it with "removed: true" for one run.
      vars:
        dqlite_unlisted: >-
          {{ dqlite_machines | map(attribute='instances') | map('list') | flatten
             | difference(dqlite_applications | map(attribute='name')) }}
      when: dqlite_unlisted | length > 0

- name: Choose the machines for the next steps
  ansible.builtin.group_by:
    key: dqlite_reachable
  when: dqlite_survey is not unreachable
  changed_when: false
