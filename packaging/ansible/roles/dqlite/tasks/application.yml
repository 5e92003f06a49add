---
# Sets up the application dqlite_name. Each task ends on all machines before the next one begins. So the old
# units have stopped before the move, and no link and no instance exists until the move has ended.

- name: Set up {{ dqlite_name }}
  vars:
    dqlite_link: "{{ dqlite_links[dqlite_name] }}"
    dqlite_unit: "{{ dqlite_app_unit }}"
    dqlite_unit_files:
      - "{{ dqlite_script }}"
      - "{{ dqlite_script }}.env"
      - /etc/systemd/system/{{ dqlite_unit }}
    dqlite_unit_results: ["{{ dqlite_script_file }}", "{{ dqlite_env_file }}", "{{ dqlite_service_file }}"]
    dqlite_as_user: [runuser, --user, "{{ dqlite_app.user }}", --]
    dqlite_options: [-s, "{{ dqlite_servers }}", -c, "/etc/dqlite/{{ dqlite_name }}.crt", -k, "/etc/dqlite/{{ dqlite_name }}.key"]
    dqlite_needs_link: >-
      {{ not dqlite_link.is_link or dqlite_link.parameters.servers | default('') != dqlite_servers
         or dqlite_link.parameters.cert | default('') != '/etc/dqlite/%s.crt' | format(dqlite_name) }}
    dqlite_runs_here: "{{ dqlite_name in dqlite_own_applications }}"
    dqlite_moves: >-
      {{ dqlite_app.move_from | default('') in dqlite_app.machines
         and hostvars[dqlite_app.move_from].dqlite_machine.applications[dqlite_name].is_sqlite_file }}
    dqlite_holders: >-
      {{ dqlite_locks | selectattr('database', 'eq', dqlite_name) | rejectattr('expired')
         | map(attribute='holder') | select | list }}
    dqlite_can_fail_over: "{{ dqlite_holders | length > 0 and dqlite_name in dqlite_checks.DQLITE_REQUIRE_STANDBY.split(',') }}"
    dqlite_needs_trial: >-
      {{ dqlite_can_fail_over and not ansible_check_mode
         and ansible_play_hosts | map('extract', hostvars, 'dqlite_is_outdated') | select | list | length > 0 }}
    # Cloned machines may have the same host name.
    dqlite_is_holder: >-
      {{ dqlite_holders | selectattr('host', 'eq', dqlite_machine.hostname)
         | selectattr('pid', 'eq', dqlite_process.stdout | default(0) | int) | list | length > 0 }}
  block:
    - name: Give the application its certificate
      ansible.builtin.copy:
        src: "{{ dqlite_secrets_path }}/{{ item }}"
        dest: /etc/dqlite/{{ item }}
        owner: "{{ dqlite_app.user }}"
        mode: "0600"
      loop: "{{ [dqlite_name ~ '.crt', dqlite_name ~ '.key'] | reject('in', dqlite_pending_secrets) | list }}"
      when: dqlite_runs_here
      diff: false

    - name: Check its access to the cluster, before anything is stopped
      ansible.builtin.command:
        argv: "{{ dqlite_as_user + ['dqlite'] + dqlite_options + ['--timeout=20s', '--', dqlite_name, 'SELECT 1'] }}"
        chdir: /
      when: dqlite_runs_here and not dqlite_link.is_link and not dqlite_path.is_mounted
      changed_when: false

    - name: Stop it if its path changes between a link file and a mount
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: stopped
        enabled: false
      loop: >-
        {{ ([dqlite_app_unit] if dqlite_name in dqlite_machine.instances else [])
           + ([dqlite_mount_unit] if dqlite_name in dqlite_machine.mounts else []) }}
      when: dqlite_runs_here and dqlite_app.mount != dqlite_path.is_mounted

    - name: Find its process
      ansible.builtin.command: systemctl show --value --property=MainPID {{ dqlite_unit }} # noqa: command-instead-of-module
      when: dqlite_runs_here and dqlite_holders | length > 0
      register: dqlite_process
      check_mode: false
      changed_when: false

    - name: Write the files of its waiting instances, and only compare those of the active one
      ansible.builtin.import_tasks: instance.yml
      check_mode: "{{ ansible_check_mode or dqlite_is_holder }}"
      when: dqlite_runs_here

    - name: Stop and disable its old units
      ansible.builtin.systemd:
        name: "{{ item }}"
        state: stopped
        enabled: false
      loop: "{{ dqlite_path.old_units if dqlite_runs_here else [] }}"

    - name: Move its file into the cluster
      when: dqlite_runs_here and dqlite_path.is_sqlite_file
      block:
        - name: Record that the move has begun
          ansible.builtin.copy:
            content: ""
            dest: /var/lib/dqlite-ansible/{{ dqlite_name }}.moving
            mode: "0644"

        # Without --yes, this never replaces a database.
        - name: Run dqlite link --move
          ansible.builtin.command:
            argv: "{{ dqlite_as_user + ['dqlite', 'link', '--move'] + dqlite_options + [dqlite_name, dqlite_app.file] }}"
            chdir: /
            removes: "{{ dqlite_app.file }}"
          register: dqlite_move
          failed_when: false

    # This comes first, because the old units would make an uploaded copy outdated.
    - name: Record that the move has ended
      ansible.builtin.file:
        path: /var/lib/dqlite-ansible/{{ dqlite_name }}.moving
        state: absent
      when: dqlite_runs_here and (dqlite_path.is_sqlite_file or dqlite_path.is_moving)

    - name: Start its old units again if the file was not moved
      ansible.builtin.include_tasks: old_units.yml
      vars:
        dqlite_failure: "{{ hostvars[dqlite_app.move_from].dqlite_move.stderr }}"
      when: dqlite_moves and hostvars[dqlite_app.move_from].dqlite_move.rc | default(1) != 0

    # These two files only point to the cluster. The test keeps a SQLite file that has appeared since the checks.
    - name: Remove the kind of link that it does not use
      ansible.builtin.shell:
        cmd: >-
          { [ -L {{ dqlite_app.file | quote }} ] || [ "$(head -c 15 {{ dqlite_app.file | quote }})" != 'SQLite format 3' ]; }
          && rm -f -- .{{ dqlite_app.file | basename | quote }}.dqlite {{ dqlite_app.file | quote }}
        chdir: "{{ dqlite_app.file | dirname }}"
        # Without this, --check would not show the step.
        removes: /
      when:
        - dqlite_runs_here
        - ((dqlite_link.is_link or dqlite_path.is_sqlite_file) if dqlite_app.mount else dqlite_path.is_mounted)

    - name: Run its mount
      ansible.builtin.include_tasks: mount.yml
      when: dqlite_runs_here and dqlite_app.mount

    - name: Write its link file
      ansible.builtin.command:
        argv: "{{ dqlite_as_user + ['dqlite', 'link'] + dqlite_options + [dqlite_name, dqlite_app.file] }}"
        chdir: /
        # Without this, --check would not show the step.
        removes: /
      when: dqlite_runs_here and not dqlite_app.mount and dqlite_needs_link and not dqlite_path.is_sqlite_file

    - name: Run its waiting instances
      ansible.builtin.include_tasks: unit.yml
      when: dqlite_runs_here and not dqlite_is_holder

    - name: Note whether the active instance has outdated files
      ansible.builtin.set_fact:
        dqlite_is_outdated: "{{ dqlite_runs_here and dqlite_is_holder and dqlite_unit_results | select('changed') | list | length > 0 }}"

    # After a trial that has failed, the operator may have replaced the directory in which an instance waits.
    - name: Restart its waiting instances before a trial
      ansible.builtin.systemd:
        name: "{{ dqlite_unit }}"
        state: restarted
      when: dqlite_needs_trial and dqlite_runs_here and not dqlite_is_holder and dqlite_unit_result is not changed

    - name: Wait for a waiting instance
      ansible.builtin.include_tasks: status.yml
      vars:
        dqlite_status_settings:
          DQLITE_REQUIRE_STANDBY: "{{ dqlite_name }}"
      when: dqlite_can_fail_over

    # Only running a changed command shows whether it works. If it does not, the former holder takes over again.
    - name: Try changed settings on a waiting instance, while the active one keeps the old ones
      when: dqlite_needs_trial
      block:
        - name: Find the process of each waiting instance
          ansible.builtin.command: systemctl show --value --property=MainPID {{ dqlite_unit }} # noqa: command-instead-of-module
          when: dqlite_runs_here
          register: dqlite_standby
          changed_when: false

        - name: Hand the lock to a waiting instance
          ansible.builtin.systemd:
            name: "{{ dqlite_unit }}"
            state: restarted
          when: dqlite_runs_here and dqlite_is_holder

        - name: Wait until it works there
          ansible.builtin.include_tasks: working.yml

        - name: Make sure that the waiting instances keep running
          ansible.builtin.import_tasks: steady.yml
          vars:
            dqlite_units: ["{{ dqlite_unit }}={{ dqlite_standby.stdout }}"]
          when: dqlite_runs_here and not dqlite_is_holder

    # This instance comes last, so that the application moves only once.
    - name: Update the instance that was active
      when: dqlite_runs_here and dqlite_is_holder
      block:
        - name: Write its files
          ansible.builtin.include_tasks: instance.yml
          when: not ansible_check_mode

        - name: Run it
          ansible.builtin.include_tasks: unit.yml

    # Otherwise the next step could accept an instance that is about to stop.
    - name: Stop it on the machines that it has left
      ansible.builtin.systemd:
        name: "{{ dqlite_unit }}"
        state: stopped
        enabled: false
      when: not dqlite_runs_here and dqlite_name in dqlite_machine.instances

    - name: Wait until it works
      ansible.builtin.include_tasks: working.yml
      when: not ansible_check_mode

    - name: Set up its periodic jobs
      ansible.builtin.include_tasks: timers.yml
      when: dqlite_runs_here and dqlite_app.timers | length > 0
