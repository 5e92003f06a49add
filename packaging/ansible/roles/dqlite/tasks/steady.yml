---
# Ends the run unless dqlite_units keep running. check-units.sh describes the items of that list.

- name: Watch the units for some seconds
  ansible.builtin.script:
    cmd: check-units.sh {{ dqlite_units | join(' ') }}
    executable: sh
  register: dqlite_steadiness
  changed_when: false
  failed_when: false

- name: Stop at a unit that does not keep running
  ansible.builtin.fail:
    msg: "{{ dqlite_steadiness.stdout_lines | default([]) }}"
  when: dqlite_steadiness.rc | default(1) != 0
