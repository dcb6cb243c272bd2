# Installs, upgrades and configures Weave Net on the group `weave`. See ../README.md.
#
# The password is sent only to the hosts that join: all of a new mesh, or else those in `weave_join`.
# What a host reports about itself never makes it one of them, because a removed host can report
# anything. Every task that handles the password has `no_log`, and the task after it shows its result.
#
# Names that start with `weave_` are the user's settings. The playbook's own start with `_weave_`.

- name: Check all hosts before anything changes
  hosts: weave
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars: &shared
    ansible_pipelining: true
    weave: /usr/local/bin/weave
    _weave_staged: /usr/local/bin/.weave.new

    # Hosts that a limit skips may be members.
    _weave_is_new_mesh: "{{ groups.weave | difference(groups.weave_absent | default([])) == [] }}"
    _weave_joins: "{{ _weave_is_new_mesh | bool or _weave_is_named | bool }}"
    _weave_secret: "{{ weave_password if _weave_joins | bool else '' }}"

    # A member keeps the password that it has.
    _weave_launch: >-
      password=$(cat); [ -z "$password" ] || export WEAVE_PASSWORD="$password";
      $weave launch --json

  tasks:
    # These come first, because a host can return facts that override the inventory's variables.
    - name: Forget the facts of earlier runs
      ansible.builtin.meta: clear_facts

    - name: Refuse unknown variables
      run_once: true
      vars:
        known: [weave_address, weave_binary, weave_flags, weave_join, weave_password]
        remedies:
          weave_change_password: >-
            To change the password, run `weave password --change` on any host, and put what `weave password` prints
            into the vault.
          weave_remove: To remove a host, run `weave remove` on another, and delete it from the inventory.
        # A host that a limit skips still contributes its address, and keeps its cached facts.
        of_hosts: >-
          {% for host in groups.weave + ['localhost'] %}
          {{ hostvars[host] | list | difference(hostvars[host].ansible_facts | default({}) | list) | join(' ') }}
          {% endfor %}
        unknown: >-
          {{ (query('varnames', '^weave_') + of_hosts.split()) | select('match', 'weave_') | difference(known) | sort }}
      when: unknown | length > 0
      ansible.builtin.fail:
        msg: >-
          Nothing was changed, because the playbook does not know {{ unknown | join(', ') }}.
          Its variables are {{ known | join(', ') }}.
          {{ unknown | select('in', remedies) | map('extract', remedies) | join(' ') }}

    - name: Fix the settings
      vars:
        named: "{{ [hostvars.localhost.weave_join | default('')] | flatten | join(',') }}"
        addresses: >-
          {% for host in groups.weave %}
          {{ hostvars[host].weave_address | default(hostvars[host].ansible_host) | default(host) }}
          {% endfor %}
      ansible.builtin.set_fact:
        _weave_is_named: "{{ inventory_hostname in named.split(',') }}"
        _weave_arguments: "{{ (weave_flags | default([]) + ['--'] + addresses.split()) | map('quote') | join(' ') }}"
        _weave_source: "{{ lookup('first_found', weave_binary) }}"

    - name: Read the state of the host
      ansible.builtin.shell: |
        if {{ weave }} password >/dev/null 2>&1; then echo running
        elif grep -qs normalised /var/lib/weave/password.json || [ -s /var/lib/weave/password ]; then echo stopped
        else echo absent; fi
        test -x {{ weave }} && cksum <{{ weave }} || true
      register: _weave_state
      check_mode: false
      changed_when: false

    - name: Group the hosts
      ansible.builtin.group_by:
        key: weave_{{ _weave_state.stdout_lines | intersect(['running', 'stopped']) | first | default('absent') }}
      changed_when: false

    - name: Refuse a new host that was not asked for
      when: "'weave_absent' in group_names and not _weave_joins | bool"
      ansible.builtin.fail:
        msg: >-
          Nothing was changed, because {{ inventory_hostname }} has no password. If it is a new machine, and not one
          that you have removed, add -e weave_join={{ inventory_hostname }}.

    # An undefined variable would be hard to find behind `no_log`.
    - name: Require a password
      when: _weave_joins | bool and weave_password | default('', true) | string | length < 12
      ansible.builtin.fail:
        msg: Nothing was changed. Set weave_password to 12 characters or more, preferably in a vault.

    - name: Select the command for the preview
      vars:
        checksum: "{{ lookup('pipe', 'cksum <' ~ _weave_source | quote) }}"
      ansible.builtin.set_fact:
        _weave_new: "{{ weave if checksum in _weave_state.stdout_lines else _weave_staged }}"

    - name: Preview the launch with the new version
      check_mode: false
      block:
        - name: Upload a temporary copy
          when: _weave_new == _weave_staged
          ansible.builtin.copy:
            src: "{{ _weave_source }}"
            dest: "{{ _weave_staged }}"
            mode: "0700"
          changed_when: false

        - name: Preview the launch
          ansible.builtin.shell:
            cmd: weave={{ _weave_new }}; {{ _weave_launch }} --dry-run {{ _weave_arguments }}
            stdin: "{{ _weave_secret }}"
          register: _weave_preview
          no_log: true
          changed_when: false
          failed_when: false

      always:
        - name: Delete the temporary copy
          when: _weave_new == _weave_staged
          ansible.builtin.file:
            path: "{{ _weave_staged }}"
            state: absent
          changed_when: false

    # These are outside the block, in which a failure would not stop the other hosts.
    - name: Refuse to take a running host out of its mesh
      when: >-
        'weave_running' in group_names
        and (_weave_preview.stdout | default('{}', true) | from_json).password_differs | default(false)
      ansible.builtin.fail:
        msg: >-
          Nothing was changed, because weave_password is not the password of {{ inventory_hostname }}. Correct it with
          `weave password` on a member, or run `weave reset` on this host if it is to join anew.

    - name: Stop if it has failed, or the launch would do harm
      when: _weave_preview.rc != 0
      ansible.builtin.fail:
        msg: "{{ _weave_preview.stderr }}"

    # The plugin has its own copy, so this does not disturb it.
    - name: Install the command
      ansible.builtin.copy:
        src: "{{ _weave_source }}"
        dest: "{{ weave }}"
        mode: "0755"

    - name: Launch (dry run)
      when: ansible_check_mode and (_weave_preview.stdout | from_json).changed
      ansible.builtin.debug:
        msg:
          would have: "{{ (_weave_preview.stdout | from_json).changes }}"
          would accept: "{{ (_weave_preview.stdout | from_json).findings | default([]) | map(attribute='message') }}"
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
        cmd: weave={{ weave }}; {{ _weave_launch }} {{ '' if is_first | bool else '--wait=2m' }} {{ _weave_arguments }}
        stdin: "{{ _weave_secret }}"
      register: result
      no_log: true
      changed_when: result.rc == 0 and (result.stdout | from_json).changed
      failed_when: false

    - name: Show the result
      when: not ansible_check_mode and (result.rc != 0 or result is changed)
      ansible.builtin.debug:
        msg: "{{ result.stderr_lines + (result.stdout | default('{}', true) | from_json).changes | default([]) }}"
      failed_when: result.rc != 0
