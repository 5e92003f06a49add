---
# Writes the script and the unit of the application dqlite_name.

- name: Write the script that runs its processes
  ansible.builtin.template:
    src: application.sh.j2
    dest: "{{ dqlite_script }}"
    mode: "0755"
    validate: bash -n %s
  register: dqlite_script_file

# The lines of "service" may have secrets.
- name: Write its unit
  ansible.builtin.template:
    src: application.service.j2
    dest: /etc/systemd/system/{{ dqlite_unit }}
    mode: "0640"
  register: dqlite_service_file
  diff: false
