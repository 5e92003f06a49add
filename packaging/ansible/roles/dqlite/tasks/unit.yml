---
# Makes dqlite_unit run with the current program and the current dqlite_unit_files. With --check, no file has
# changed, so dqlite_unit_results has the results of the tasks that would have written them.

- name: Start or restart {{ dqlite_unit }}
  ansible.builtin.script:
    cmd: >-
      run-unit.sh {{ 'check' if ansible_check_mode else 'apply' }} {{ dqlite_wait_seconds }} {{ dqlite_unit }}
      {{ (dqlite_unit_files + ['/usr/bin/dqlite']) | map('quote') | join(' ') }}
    executable: sh
  register: dqlite_unit_result
  check_mode: false
  changed_when: >-
    'systemctl' in dqlite_unit_result.stdout
    or ansible_check_mode and (dqlite_installed is defined or dqlite_unit_results | select('changed') | list | length > 0)
  failed_when: false

- name: Stop at a failure of {{ dqlite_unit }}
  ansible.builtin.fail:
    msg: "{{ dqlite_unit_result.stdout_lines | default([]) }}"
  when: dqlite_unit_result.rc | default(1) != 0
