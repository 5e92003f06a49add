---
# Updates a running node. The previous step has ended with a healthy cluster, and so does this one.

- name: Update the node
  ansible.builtin.import_tasks: node.yml

- name: Let the node read its new certificate
  ansible.builtin.wait_for:
    timeout: 3
  when: dqlite_node_secrets is changed # noqa: no-handler

- name: Check the cluster
  ansible.builtin.import_tasks: status.yml
