---
# Installs the operator's packages, unless the machine has exactly these.

- name: Install the packages
  vars:
    dqlite_own_debs: >-
      {{ dqlite_debs.files | selectattr('path', 'search', '_%s[.]deb$' | format(dqlite_machine.architecture))
         | sort(attribute='path') }}
    dqlite_checksum: "{{ dqlite_own_debs | map(attribute='checksum') | join('-') }}"
  when: dqlite_checksum != dqlite_installed | default(dqlite_machine.packages)
  block:
    - name: Create the directories of the role
      ansible.builtin.file:
        path: "{{ item }}"
        state: directory
        mode: "0755"
      loop: [/var/lib/dqlite-ansible, /etc/dqlite]

    - name: Copy the packages
      ansible.builtin.copy:
        src: "{{ item }}"
        dest: /var/lib/dqlite-ansible/{{ item | basename | regex_search('^[^_]*') }}.deb
        mode: "0644"
      loop: "{{ dqlite_own_debs | map(attribute='path') | list }}"
      diff: false

    - name: Run apt
      ansible.builtin.script:
        cmd: >-
          install-packages.sh {{ dqlite_checksum }}
          /var/lib/dqlite-ansible/dqlite-tools.deb /var/lib/dqlite-ansible/dqlite-vfs.deb
        executable: sh

    - name: Remember the new packages
      ansible.builtin.set_fact:
        dqlite_installed: "{{ dqlite_checksum }}"
