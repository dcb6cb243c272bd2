# Installs, upgrades and configures Weave Net on the group `weave`. See ../README.md.
#
# The password is sent only to the hosts that join: all of a new mesh, or else those in `weave_join`.
# What a host reports about itself never makes it one of them, because a removed host can report
# anything. Every task that handles the password has `no_log`, and the task after it shows its result.

- name: Check all hosts before anything changes
  hosts: weave
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars: &shared
    ansible_pipelining: true
    weave: /usr/local/bin/weave
    weave_staged: /usr/local/bin/.weave.new

    # Hosts that a limit skips may be members.
    weave_is_new_mesh: "{{ groups.weave | difference(groups.weave_absent | default([])) == [] }}"
    weave_joins: "{{ weave_is_new_mesh | bool or weave_is_named | bool }}"
    weave_secret: "{{ weave_password if weave_joins | bool else '' }}"

    # A member stores the password that it has from the mesh, and a stopped one keeps its own.
    weave_launch: >-
      password=$(cat); [ -n "$password" ] || password=$($weave password 2>/dev/null);
      [ -z "$password" ] || export WEAVE_PASSWORD="$password";
      $weave launch --json

  tasks:
    - name: Refuse what the playbook cannot do
      run_once: true
      when: weave_remove is defined
      ansible.builtin.fail:
        msg: Nothing was changed. To remove a host, run `weave remove` on another, and delete it from the inventory.

    # These come first, because a host can return facts that override the inventory's variables.
    - name: Forget the facts of earlier runs
      ansible.builtin.meta: clear_facts

    - name: Fix the settings
      vars:
        named: "{{ [hostvars.localhost.weave_join | default('')] | flatten | join(',') }}"
        addresses: >-
          {% for host in groups.weave %}
          {{ hostvars[host].weave_address | default(hostvars[host].ansible_host) | default(host) }}
          {% endfor %}
      ansible.builtin.set_fact:
        weave_is_named: "{{ inventory_hostname in named.split(',') }}"
        weave_arguments: "{{ (weave_flags | default([]) + ['--'] + addresses.split()) | map('quote') | join(' ') }}"
        weave_source: "{{ lookup('first_found', weave_binary) }}"

    - name: Read the state of the host
      ansible.builtin.shell: |
        if {{ weave }} password >/dev/null 2>&1; then echo running
        elif [ -s /var/lib/weave/password ]; then echo stopped
        else echo absent; fi
        test -x {{ weave }} && cksum <{{ weave }} || true
      register: weave_state
      check_mode: false
      changed_when: false

    - name: Group the hosts
      ansible.builtin.group_by:
        key: weave_{{ weave_state.stdout_lines | intersect(['running', 'stopped']) | first | default('absent') }}
      changed_when: false

    - name: Refuse a new host that was not asked for
      when: "'weave_absent' in group_names and not weave_joins | bool"
      ansible.builtin.fail:
        msg: >-
          Nothing was changed, because {{ inventory_hostname }} has no password. If it is a new machine, and not one
          that you have removed, add -e weave_join={{ inventory_hostname }}.

    # An undefined variable would be hard to find behind `no_log`.
    - name: Require a password
      when: weave_joins | bool and weave_password | default('', true) | string | length < 12
      ansible.builtin.fail:
        msg: Nothing was changed. Set weave_password to 12 characters or more, preferably in a vault.

    - name: Select the command for the preview
      vars:
        checksum: "{{ lookup('pipe', 'cksum <' ~ weave_source | quote) }}"
      ansible.builtin.set_fact:
        weave_new: "{{ weave if checksum in weave_state.stdout_lines else weave_staged }}"

    - name: Preview the launch with the new version
      check_mode: false
      block:
        - name: Upload a temporary copy
          when: weave_new == weave_staged
          ansible.builtin.copy:
            src: "{{ weave_source }}"
            dest: "{{ weave_staged }}"
            mode: "0700"
          changed_when: false

        - name: Preview the launch
          ansible.builtin.shell:
            cmd: weave={{ weave_new }}; {{ weave_launch }} --dry-run {{ weave_arguments }}
            stdin: "{{ weave_secret }}"
          register: weave_preview
          no_log: true
          changed_when: false
          failed_when: false

        - name: Stop if it has failed
          when: weave_preview.rc != 0
          ansible.builtin.fail:
            msg: "{{ weave_preview.stderr }}"

      always:
        - name: Delete the temporary copy
          when: weave_new == weave_staged
          ansible.builtin.file:
            path: "{{ weave_staged }}"
            state: absent
          changed_when: false

    - name: Refuse to take a running host out of its mesh
      when: "'weave_running' in group_names and (weave_preview.stdout | from_json).password_differs"
      ansible.builtin.fail:
        msg: >-
          Nothing was changed, because weave_password is not the password of {{ inventory_hostname }}. Correct it with
          `weave password` on a member, or run `weave reset` on this host if it is to join anew.

    # The plugin has its own copy, so this does not disturb it.
    - name: Install the command
      ansible.builtin.copy:
        src: "{{ weave_source }}"
        dest: "{{ weave }}"
        mode: "0755"

    - name: Launch (dry run)
      when: ansible_check_mode and (weave_preview.stdout | from_json).changed
      ansible.builtin.debug:
        msg:
          would have: "{{ (weave_preview.stdout | from_json).changes }}"
      changed_when: true

- name: Launch one host at a time, and stop at the first failure
  hosts: weave
  become: true
  gather_facts: false
  serial: 1
  vars: *shared

  tasks:
    - name: Launch
      when: not ansible_check_mode
      vars:
        # The first host has nobody to wait for, unless another is running.
        is_first: >-
          {{ inventory_hostname == groups.weave[0]
             and groups.weave_running | default([]) in [[], [inventory_hostname]] }}
      ansible.builtin.shell:
        cmd: weave={{ weave }}; {{ weave_launch }} {{ '' if is_first | bool else '--wait=2m' }} {{ weave_arguments }}
        stdin: "{{ weave_secret }}"
      register: result
      no_log: true
      changed_when: result.rc == 0 and (result.stdout | from_json).changed
      failed_when: false

    - name: Show the result
      when: not ansible_check_mode and (result.rc != 0 or result is changed)
      ansible.builtin.debug:
        msg: "{{ result.stderr_lines + (result.stdout | default('{}', true) | from_json).changes | default([]) }}"
      failed_when: result.rc != 0
