---
# Runs the mount of the application dqlite_name. The mount puts a symbolic link at the application's path.

- name: Write the settings of its mount
  ansible.builtin.template:
    src: variables.j2
    dest: /etc/default/dqlite-mount@{{ dqlite_name }}
    mode: "0644"
  vars:
    dqlite_variables:
      DQLITE_SERVERS: "{{ dqlite_servers }}"
      DQLITE_CERT: /etc/dqlite/{{ dqlite_name }}.crt
      DQLITE_KEY: /etc/dqlite/{{ dqlite_name }}.key
      DQLITE_OWNER: "{{ dqlite_app.user }}"
      DQLITE_ALLOW_OTHER: "true"
      DQLITE_LINK: "{{ dqlite_app.file }}={{ dqlite_name }}"
      DQLITE_PARAMETER: cluster={{ dqlite_status.cluster_id | default('') }}
  register: dqlite_mount_file

- name: Run the mount
  ansible.builtin.include_tasks: unit.yml
  vars:
    dqlite_unit: "{{ dqlite_mount_unit }}"
    dqlite_unit_files: ["/etc/default/dqlite-mount@{{ dqlite_name }}"]
    dqlite_unit_results: ["{{ dqlite_mount_file }}"]
