# Installs, upgrades and configures Weave Net on the group `weave`, and gives the mesh the password
# in `weave_password`. See ../README.md.

- name: Prepare the hosts and the mesh
  hosts: weave
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars: &shared
    weave: /usr/local/bin/weave
    # The hosts on which the daemon was running at the start.
    weave_members: >-
      {{ ansible_play_hosts_all | map('extract', hostvars) | selectattr('weave_status.rc', 'eq', 0)
         | map(attribute='inventory_hostname') | list }}
    ansible_pipelining: true
    # The password is passed on standard input, which Ansible would write to the host's log.
    ansible_no_target_syslog: true

  tasks:
    # The plugin has its own copy, so this does not disturb it.
    - name: Install the command
      ansible.builtin.copy:
        src: "{{ weave_binary }}"
        dest: "{{ weave }}"
        mode: "0755"

    - name: Check whether the daemon is running
      ansible.builtin.command: "{{ weave }} status"
      register: weave_status
      check_mode: false
      changed_when: false
      failed_when: weave_status.rc not in [0, 3]

    - name: Update the mesh through one member
      when: inventory_hostname in (weave_members | reject('in', weave_remove | default([])) | list)[:1]
      block:
        - name: Remove hosts
          when: weave_remove is defined
          ansible.builtin.command:
            argv: "{{ [weave, 'remove', '--stdin', '--yes', '--json'] + weave_remove }}"
            stdin: "{{ weave_password }}"
          register: result
          changed_when: result.rc == 0 and (result.stdout | from_json).changed

        - name: Change the password
          ansible.builtin.command:
            cmd: "{{ weave }} password --change --stdin --yes --json"
            stdin: "{{ weave_password }}"
          register: result
          changed_when: result.rc == 0 and (result.stdout | from_json).changed

- name: Launch one host at a time, and stop at the first failure
  hosts: weave
  become: true
  gather_facts: false
  serial: 1
  vars: *shared

  tasks:
    - name: Launch
      vars:
        peers: "{{ groups.weave | map('extract', hostvars, 'ansible_host') | list }}"
        # The first host of a new mesh has nobody to wait for.
        is_first: >-
          {{ inventory_hostname == groups.weave[0] and weave_members in [[], [inventory_hostname]] }}
      ansible.builtin.shell:
        cmd: >-
          WEAVE_PASSWORD=$(cat) {{ weave }} launch --json {{ '' if is_first | bool else '--wait=2m' }}
          {{ (weave_flags | default([]) + peers) | map('quote') | join(' ') }}
        stdin: "{{ weave_password }}"
      register: result
      changed_when: result.rc == 0 and (result.stdout | from_json).changed
