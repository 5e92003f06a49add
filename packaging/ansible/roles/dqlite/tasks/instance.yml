---
# Writes the script, the variables and the unit of the application dqlite_name.

- name: Write the script that runs its processes
  ansible.builtin.copy:
    content: "#!/bin/bash\n{{ lookup('file', 'launch.sh') }}\n"
    dest: "{{ dqlite_script }}"
    mode: "0755"
  register: dqlite_script_file
  diff: false

# The lines of "service" may have secrets, and `systemctl show` tells every user the variables of a unit.
- name: Write its variables
  ansible.builtin.template:
    src: variables.j2
    dest: "{{ dqlite_script }}.env"
    mode: "0600"
  vars:
    dqlite_variables: "{{ dqlite_service.variables }}"
  register: dqlite_env_file
  diff: false

- name: Write its unit
  ansible.builtin.template:
    src: application.service.j2
    dest: /etc/systemd/system/{{ dqlite_app_unit }}
    mode: "0600"
  register: dqlite_service_file
  diff: false
