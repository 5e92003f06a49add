---
# Runs on the operator's machine, and keeps two clusters from sharing secrets or machines.
#
# Whoever has a cluster's key controls that cluster, so production's key must never reach the machines for staging.
# The file owner.json among the secrets therefore records the cluster's id, its addresses and the place of its backup.
# While the cluster is being created, the record has only the addresses. A directory from 0.4.0 has no record, and
# adopts the existing cluster that has or accepts its certificate, which operator.yml has checked.

- name: Check the owner of the secrets
  vars:
    dqlite_owner_id: "{{ dqlite_owner.id | default('', true) }}"
    dqlite_trusted: >-
      {{ lookup('file', dqlite_secrets_path ~ '/cluster.crt') | regex_findall('BEGIN CERTIFICATE-----([^-]*)')
         | map('regex_replace', '[^!-~]', '') | list if 'cluster.crt' in dqlite_known_secrets else [] }}
    dqlite_is_unused: "{{ dqlite_known_secrets | intersect(['cluster.key', 'backup-key.txt']) | length == 0 }}"
    dqlite_is_being_created: >-
      {{ dqlite_owner.servers | default('') | split(',') | intersect(dqlite_servers.split(',')) | length > 0
         or dqlite_nodes | map(attribute='certificates') | flatten | intersect(dqlite_trusted) | length > 0 }}
    dqlite_is_owner: >-
      {{ (dqlite_owner_id in dqlite_cluster_ids or dqlite_cluster_exists and not dqlite_cluster_ids) if dqlite_owner_id
         else dqlite_is_unused or dqlite_cluster_exists or dqlite_is_being_created }}
  block:
    - name: Refuse the secrets of another cluster
      ansible.builtin.fail:
        msg: >-
          {{ dqlite_secrets_path }} belongs to another cluster{{ ' at ' ~ dqlite_owner.servers if dqlite_owner else '' }},
          so nothing was changed. Give a second cluster its own dqlite_cluster_name, and no dqlite_secrets. If all nodes
          of that cluster are lost, follow "Recover from the loss of all nodes" in the manual.
      when: not dqlite_is_owner and not dqlite_lost_cluster | bool

    - name: Look for the cluster that is said to be lost
      ansible.builtin.command: dqlite status --json --timeout=5s
      environment: "{{ dqlite_operator | combine({'DQLITE_SERVERS': dqlite_owner.servers}) }}"
      register: dqlite_lost_status
      when: not dqlite_is_owner and dqlite_owner_id != ''
      check_mode: false
      changed_when: false
      failed_when: false

    - name: Refuse the secrets of a cluster that answers
      ansible.builtin.fail:
        msg: >-
          {{ dqlite_secrets_path }} belongs to the cluster at {{ dqlite_owner.servers }}, which is not lost: it answers.
          Nothing was changed. Give a second cluster its own dqlite_cluster_name, and no dqlite_secrets.
      when: >-
        dqlite_lost_status is not skipped
        and (dqlite_lost_status.stdout | default('{}', true) | from_json).cluster_id | default('') == dqlite_owner_id

    - name: Refuse a machine of another cluster
      ansible.builtin.fail:
        msg: >-
          {{ item.name }} has the certificates of another cluster in /etc/dqlite, so nothing was changed. Two clusters
          cannot share a machine. If that cluster no longer uses the machine, delete those certificates and their keys.
      loop: "{{ dqlite_machines | rejectattr('is_removed') | rejectattr('has_data') | selectattr('certificates') | list }}"
      loop_control:
        label: "{{ item.name }}"
      when: item.certificates | intersect(dqlite_trusted) | length == 0
