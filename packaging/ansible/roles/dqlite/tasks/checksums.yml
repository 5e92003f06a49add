---
# Runs on the operator's machine, and provides dqlite_own_checksums.

- name: Read the checksums of the operator's rights and certificate
  ansible.builtin.stat:
    path: "{{ dqlite_secrets_path }}/{{ item }}"
    follow: true
  loop: "{{ dqlite_access_files }}"
  register: dqlite_access_stats
