---
# Ends the run unless the application dqlite_name works. If this run has moved its file in, undoes that first.

- name: Ask the cluster whether it works
  ansible.builtin.command:
    argv:
      - "{{ ansible_playbook_python }}"
      - "{{ role_path }}/files/await-application.py"
      - "{{ dqlite_name }}"
      - "{{ dqlite_wait_seconds }}"
      - "{{ dqlite_holders | first | default(none) | to_json }}"
  environment: "{{ dqlite_operator }}"
  register: dqlite_awaited
  delegate_to: localhost
  run_once: true
  become: false
  vars:
    ansible_become: false
  changed_when: false

- name: Judge the answer
  vars:
    dqlite_verdict: "{{ dqlite_awaited.stdout | from_json }}"
    dqlite_may_need_mount: "{{ not dqlite_app.mount and not dqlite_verdict.opened }}"
  when: dqlite_verdict.problem != '' or dqlite_may_need_mount and dqlite_app.health is not defined
  block:
    # Without a health URL, only its log shows that a program retries in vain. The others may open the database later.
    - name: Read its last messages, and the answer of its health URL
      ansible.builtin.shell: >-
        journalctl --no-pager --lines=20 --output=cat
        {% if dqlite_verdict.problem %}--unit={{ dqlite_app_unit }} --unit={{ dqlite_mount_unit }}
        {% else %}_SYSTEMD_INVOCATION_ID="$(systemctl show --value --property=InvocationID {{ dqlite_app_unit }})"{% endif %};
        {% if dqlite_app.health is defined %}timeout 10 python3 {{ dqlite_health_script }} {{ dqlite_app.health | quote }} 2>&1{% endif %}
      register: dqlite_log
      when: dqlite_runs_here
      changed_when: false
      failed_when: false

    - name: Stop at an application that does not work
      ansible.builtin.include_tasks: failure.yml
      vars:
        dqlite_logs: "{{ dqlite_app.machines | map('extract', hostvars, ['dqlite_log', 'stdout']) | list }}"
        dqlite_was_refused: "{{ dqlite_logs | select('search', 'not a database') | list | length > 0 }}"
        dqlite_suspects_link: "{{ dqlite_was_refused or dqlite_verdict.problem is not search('before.start') }}"
        dqlite_failure: >-
          {{ dqlite_name }} does not work: {{ dqlite_verdict.problem or 'it cannot open its link file' }}.
          {{ 'It has not opened its database. If it has SQLite built in, as most Go, Node and Java programs have,
          set "mount: true".' if dqlite_may_need_mount and dqlite_suspects_link else '' }}
      when: dqlite_verdict.problem != '' or dqlite_was_refused
