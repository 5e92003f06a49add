---
- name: Refuse to run outside the playbook
  ansible.builtin.fail:
    msg: This role works in several plays. Run or import dqlite.yml, which lies beside the folder "roles".
