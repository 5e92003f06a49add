---
# Lets the application dqlite_name run on its SQLite file as before this run, and ends the run with dqlite_failure.

- name: Restore its old units
  when: dqlite_runs_here
  vars:
    # An interrupted run may have stopped them already.
    dqlite_was_stopped: "{{ inventory_hostname == dqlite_app.move_from and dqlite_path.active_units | length == 0 }}"
  block:
    - name: Enable its old units
      ansible.builtin.systemd:
        name: "{{ item }}"
        enabled: true
      loop: "{{ dqlite_path.old_units if dqlite_was_stopped else dqlite_path.enabled_units }}"

    - name: Start its old units
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: started
      loop: "{{ dqlite_path.old_units if dqlite_was_stopped else dqlite_path.active_units }}"

- name: Stop after a move that has failed
  ansible.builtin.fail:
    msg: >-
      {{ dqlite_failure }} The data is in the ordinary SQLite file {{ dqlite_app.file }} on {{ dqlite_app.move_from }}, and
      the old units run again. Correct the cause, and repeat this command.
      {{ hostvars[dqlite_app.move_from].dqlite_move_back.stdout | default('') }}
