---
# Refuses the application dqlite_name on this machine if it is not clear where its data is, or if it could not start.

- name: Check the data of {{ dqlite_name }}
  vars:
    dqlite_database_exists: "{{ dqlite_name in dqlite_databases }}"
    dqlite_is_source: "{{ dqlite_app.move_from | default('') == inventory_hostname }}"
  block:
    - name: Refuse a directory that the application cannot use
      ansible.builtin.fail:
        msg: >-
          The user {{ dqlite_app.user }} must exist, and must be allowed to write {{ dqlite_app.file | dirname }}.
          Install {{ dqlite_name }} on this machine first.
      when: not dqlite_path.may_write

    - name: Refuse a path that the application has not used so far
      ansible.builtin.fail:
        msg: >-
          {{ dqlite_name }} runs with the file {{ dqlite_machine.instances[dqlite_name] }}, but the inventory has
          {{ dqlite_app.file }}. If the path really changes, first stop the application with "removed: true".
      when: dqlite_machine.instances[dqlite_name] | default(dqlite_app.file) != dqlite_app.file

    - name: Refuse a symbolic link in the place of the mount's own
      ansible.builtin.fail:
        msg: >-
          {{ dqlite_app.file }} is a symbolic link, and was not changed. With "mount: true", set file to the path that
          the link leads to, or remove the link.
      when: dqlite_app.mount and dqlite_path.is_other_symbolic_link

    # After an interrupted move, `dqlite link --move` compares the two, and refuses if they differ.
    - name: Refuse a file whose database exists
      ansible.builtin.fail:
        msg: >-
          Both the ordinary SQLite file {{ dqlite_app.file }} and the database {{ dqlite_name }} exist, and neither
          was changed. If the file is an old copy, move it to another directory, with its -wal and -shm files,
          and repeat this command. If it has data that the database lacks, compare them first.
      when: dqlite_path.is_sqlite_file and dqlite_database_exists and not (dqlite_is_source and dqlite_path.is_moving)

    - name: Refuse a file that the inventory does not name
      ansible.builtin.fail:
        msg: >-
          {{ dqlite_app.file }} is an ordinary SQLite file, and was not changed. If it has the data of
          {{ dqlite_name }}, set "move_from: {{ inventory_hostname }}". If it is only a copy, move it to another
          directory, with its -wal and -shm files. Then repeat this command.
      when: dqlite_path.is_sqlite_file and not dqlite_is_source

    - name: Refuse to start without the data
      ansible.builtin.fail:
        msg: >-
          There is no database {{ dqlite_name }}, and {{ dqlite_app.move_from }} has no SQLite file
          {{ dqlite_app.file }} to move. Correct file and move_from, or restore the database. To start the
          application without data, remove move_from.
      when:
        - dqlite_app.move_from is defined and not dqlite_database_exists
        - dqlite_is_source and not dqlite_path.is_sqlite_file
          or dqlite_app.move_from not in dqlite_app.machines

    - name: Refuse to move a file without its old units
      ansible.builtin.fail:
        msg: >-
          This machine has no unit {{ dqlite_app.old_units | difference(dqlite_path.old_units) | join(', ') }}.
          Correct old_units, so that the application is stopped before its file is moved.
      when:
        - dqlite_is_source and dqlite_path.is_sqlite_file
        - dqlite_app.old_units | difference(dqlite_path.old_units) | length > 0

    # With --check, packages.yml has installed nothing, so the machine may lack the command.
    - name: Read its link file
      ansible.builtin.command:
        argv: [dqlite, link, --json, --show, "{{ dqlite_app.file }}"]
      register: dqlite_shown_link
      when: not dqlite_path.is_mounted and not (ansible_check_mode and dqlite_installed is defined)
      check_mode: false
      changed_when: false

    - name: Remember its link
      ansible.builtin.set_fact:
        dqlite_links: "{{ dqlite_links | default({}) | combine({dqlite_name: dqlite_link}) }}"
      vars:
        dqlite_link: >-
          {{ {'is_link': false, 'database': none, 'parameters': {}} if dqlite_shown_link is skipped
             else dqlite_shown_link.stdout | from_json }}

    - name: Refuse a link to other data
      ansible.builtin.fail:
        msg: >-
          {{ dqlite_app.file }} leads to another database or cluster, and was not changed. If {{ dqlite_name }}
          should use this cluster, restore its data here first. Then remove that link file and
          .{{ dqlite_app.file | basename }}.dqlite beside it.
      vars:
        dqlite_cluster_id: "{{ dqlite_status.cluster_id | default('', true) }}"
      when: >-
        dqlite_links[dqlite_name].database not in [none, dqlite_name]
        or dqlite_links[dqlite_name].parameters['_cluster'] | default(dqlite_cluster_id) != dqlite_cluster_id
        or dqlite_path.is_mounted and dqlite_path.mounted_cluster not in dqlite_cluster_ids + [dqlite_cluster_id]

    - name: Let systemd check its units and its programs
      ansible.builtin.command:
        cmd: sh
        stdin: "{{ lookup('template', 'check.sh.j2') }}"
      register: dqlite_unit_check
      no_log: true
      changed_when: false
      failed_when: false

    - name: Refuse an application that could not start
      ansible.builtin.fail:
        msg: "{{ dqlite_name }} could not start with these settings, so it was not changed: {{ dqlite_unit_check.stdout }}"
      when: not ansible_check_mode and dqlite_unit_check.rc != 0
