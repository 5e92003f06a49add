---
# Ends the run with dqlite_failure. If this run has moved the file of the application dqlite_name in, the application
# first gets back what it had before, with the writes since then.

- name: Show its last messages
  ansible.builtin.debug:
    var: dqlite_log.stdout_lines
  when: dqlite_runs_here

- name: Stop at the failure
  ansible.builtin.fail:
    msg: "{{ dqlite_failure }}"
  when: not dqlite_moves

- name: Stop it on all machines
  ansible.builtin.systemd:
    name: "{{ item }}"
    state: stopped
    enabled: false
  loop: "{{ [dqlite_app_unit] + ([dqlite_mount_unit] if dqlite_app.mount else []) }}"
  when: dqlite_runs_here

- name: Move its data back into its file
  ansible.builtin.command:
    argv: "{{ dqlite_as_user + ['sh', '-s', '--', dqlite_name, dqlite_app.file] + dqlite_options }}"
    stdin: "{{ lookup('file', 'move-back.sh') }}"
    chdir: /
  when: inventory_hostname == dqlite_app.move_from
  register: dqlite_move_back
  changed_when: true

- name: Give the file its former permissions
  ansible.builtin.file:
    path: "{{ dqlite_app.file }}"
    group: "{{ dqlite_path.access.group }}"
    mode: "{{ dqlite_path.access.mode }}"
  when: inventory_hostname == dqlite_app.move_from

- name: Start its old units
  ansible.builtin.include_tasks: old_units.yml
