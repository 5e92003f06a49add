---
# Sets up the periodic jobs of the application dqlite_name. The timers run on all its machines, and `dqlite run
# --if-holder` skips the job on those that wait for the lock.

- name: Write the units of its jobs
  ansible.builtin.template:
    src: job.service.j2
    dest: /etc/systemd/system/dqlite-job-{{ dqlite_name }}@{{ dqlite_job }}.service
    mode: "0600"
  vars:
    dqlite_timer: "{{ dqlite_app.timers | selectattr('name', 'eq', dqlite_job) | first }}"
  loop: "{{ dqlite_app.timers | map(attribute='name') | list }}"
  loop_control:
    loop_var: dqlite_job
  diff: false

- name: Write their timers
  ansible.builtin.template:
    src: job.timer.j2
    dest: /etc/systemd/system/dqlite-job-{{ dqlite_name }}@{{ dqlite_job }}.timer
    mode: "0644"
  vars:
    dqlite_timer: "{{ dqlite_app.timers | selectattr('name', 'eq', dqlite_job) | first }}"
  loop: "{{ dqlite_app.timers | map(attribute='name') | list }}"
  loop_control:
    loop_var: dqlite_job

# The reload also gives a running timer its new schedule.
- name: Start the timers
  ansible.builtin.systemd:
    name: dqlite-job-{{ dqlite_name }}@{{ item }}.timer
    state: started
    enabled: true
    daemon_reload: true
  loop: "{{ dqlite_app.timers | map(attribute='name') | list }}"
  when: not ansible_check_mode
