---
# Runs on the operator's machine, and records the versions of dqlite_access_files that it has installed.
#
# A node's cluster.rights can differ from the operator's for two reasons: the operator has edited the file, or
# somebody else has changed it on the nodes, perhaps to revoke a client. Only in the first case is the node's
# version in this record. In the second case, operator.yml stops the run.

- name: Read the checksums of the operator's files
  ansible.builtin.import_tasks: checksums.yml

- name: Write the record of the installed versions
  ansible.builtin.copy:
    content: |
      {{ (dqlite_own_checksums + dqlite_former_checksums | default([])) | unique | sort | join(' ') }}
    dest: "{{ dqlite_record_path }}"
    mode: "0600"
  when: not ansible_check_mode
