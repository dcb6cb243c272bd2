# Installs, upgrades and configures Weave Net on the group `weave`. See ../README.md.
#
# Every task that is given the password has `no_log`, and the task after it shows its result.

- name: Select the hosts that may get the password
  hosts: weave
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars: &shared
    ansible_pipelining: true
    weave: /usr/local/bin/weave
    weave_names: "{{ [weave_remove | default([])] | flatten | map('string') | list }}"
    weave_id_pattern: "{{ weave_names | select('match', '[0-9a-f]{4,}$') | join('|') or '$' }}"

    weave_hosts: "{{ groups.weave | reject('in', groups.weave_left_out | default([])) | list }}"
    weave_members: "{{ weave_hosts | select('in', groups.weave_running | default([])) | list }}"
    weave_addresses: >-
      {% for host in weave_hosts %}
      {{ hostvars[host].weave_address | default(hostvars[host].ansible_host) | default(host) }}
      {% endfor %}
    weave_arguments: "{{ (weave_flags | default([]) + weave_addresses.split()) | map('quote') | join(' ') }}"

  tasks:
    - name: Read the state of the mesh
      when: inventory_hostname not in weave_names
      vars:
        format: !unsafe '{"mesh": {{json .mesh}}, "departed": {{json .health.departed_hosts}} }'
      ansible.builtin.shell: |
        if [ -x {{ weave }} ]; then
          {{ weave }} report --format {{ format | quote }} && exit
          [ $? = 3 ] || exit 1
        fi
        if [ -e /var/lib/weave/identity.json ]; then echo "{\"stopped\": \"$(uname -n)\"}"; else echo '{}'; fi
      register: result
      check_mode: false
      changed_when: false

    - name: Record it
      ansible.builtin.set_fact:
        weave_state: "{{ result.stdout | default('{}') | from_json }}"

    # A host's own word is not enough to show that it is still a member.
    - name: Combine what all hosts know
      run_once: true
      vars:
        meshes: >-
          {{ ansible_play_hosts | map('extract', hostvars, 'weave_state') | selectattr('mesh', 'defined')
             | map(attribute='mesh') | list }}
        peers: "{{ meshes | map(attribute='peers') | flatten }}"
        removed: "{{ meshes | selectattr('rotation') | map(attribute='rotation.removed') | flatten | unique }}"
      ansible.builtin.set_fact:
        weave_ids: "{{ meshes | map(attribute='id') | list }}"
        weave_removed: "{{ removed }}"
        weave_leaving: >-
          {{ (peers | selectattr('nickname', 'in', weave_names) | list
              + peers | selectattr('id', 'match', weave_id_pattern) | list)
             | rejectattr('id', 'in', removed | map(attribute='id') | list) | list }}

    - name: Group the hosts
      vars:
        address: "{{ weave_address | default(ansible_host) | default(inventory_hostname) }}"
        # During a removal, a host without a daemon could be the removed one under another name.
        is_leaving: >-
          {{ weave_names != [] and (
               'mesh' not in weave_state
               or weave_state.mesh.id in weave_leaving | map(attribute='id')
               or inventory_hostname in weave_leaving | map(attribute='nickname')
               or address in weave_leaving | map(attribute='addresses') | flatten
                             | map('regex_replace', '^[^0-9a-f]|]?:[0-9]+$', '')) }}
        was_removed: >-
          {{ weave_state.mesh.id | default(none) in weave_removed | map(attribute='id')
             or weave_state.stopped | default(none) in weave_removed | map(attribute='nickname') }}
      ansible.builtin.group_by:
        key: >-
          weave_{{ 'left_out' if is_leaving | bool or was_removed | bool
                   else 'running' if 'mesh' in weave_state else 'not_running' }}
      changed_when: false

    - name: Require a host that can remove hosts
      when: weave_names != [] and weave_members == []
      ansible.builtin.fail:
        msg: Nothing was changed, because weave_remove needs another host on which Weave Net is running.

    - name: Leave out removed hosts
      when: inventory_hostname not in weave_hosts
      ansible.builtin.debug:
        msg: >-
          {{ inventory_hostname }} is left out, because it may be a removed host. If so, delete it from the inventory.
          Otherwise run the playbook without weave_remove, after `weave launch` on the host if it is stopped.

    - name: Admit the others
      when: inventory_hostname in weave_hosts
      ansible.builtin.group_by:
        key: weave_admitted
      changed_when: false

- name: Check all hosts, and then update the mesh
  hosts: weave:&weave_admitted
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars:
    <<: *shared
    weave_staged: /usr/local/bin/.weave.new
    weave_mismatches: >-
      {{ ansible_play_hosts | map('extract', hostvars) | selectattr('weave_plan.password_differs')
         | map(attribute='inventory_hostname') | list }}

  tasks:
    # An undefined variable would be hard to find behind `no_log`.
    - name: Require a password
      run_once: true
      when: weave_password | default('', true) == ''
      ansible.builtin.fail:
        msg: Set weave_password, preferably in a vault.

    - name: Check whether the command is up to date
      ansible.builtin.shell: test -x {{ weave }} && cksum <{{ weave }} || true
      register: result
      check_mode: false
      changed_when: false

    - name: Select the command for the preview
      vars:
        checksum: "{{ lookup('pipe', 'cksum <' ~ lookup('first_found', weave_binary) | quote) }}"
      ansible.builtin.set_fact:
        weave_new: "{{ weave if result.stdout == checksum else weave_staged }}"

    - name: Preview the launch with the new version
      check_mode: false
      block:
        - name: Upload a temporary copy
          when: weave_new == weave_staged
          ansible.builtin.copy:
            src: "{{ weave_binary }}"
            dest: "{{ weave_staged }}"
            mode: "0700"
          changed_when: false

        - name: Preview the launch
          ansible.builtin.shell:
            cmd: WEAVE_PASSWORD=$(cat) {{ weave_new }} launch --dry-run --json {{ weave_arguments }}
            stdin: "{{ weave_password }}"
          register: result
          no_log: true
          changed_when: false
          failed_when: false

        - name: Stop if it has failed
          when: result.rc != 0
          ansible.builtin.fail:
            msg: "{{ result.stderr }}"

        - name: Record the plan
          ansible.builtin.set_fact:
            weave_plan: "{{ result.stdout | from_json }}"

        # A member gets a new password from the mesh before its launch, and does not restart for it.
        - name: Preview the launch without the new password
          when: ansible_check_mode and weave_plan.password_differs and inventory_hostname in weave_members
          ansible.builtin.command: "{{ weave_new }} launch --dry-run --json {{ weave_arguments }}"
          register: weave_other_changes
          changed_when: false

      always:
        - name: Delete the temporary copy
          when: weave_new == weave_staged
          ansible.builtin.file:
            path: "{{ weave_staged }}"
            state: absent
          changed_when: false

    - name: Refuse a password that was not meant to change
      run_once: true
      when: weave_mismatches != [] and weave_leaving == [] and not weave_change_password | default(false) | bool
      ansible.builtin.fail:
        msg: >-
          Nothing was changed, because weave_password is not the password of {{ weave_mismatches | join(', ') }}.
          {{ 'No host matches weave_remove.' if weave_names else '' }}
          Correct it, or change the password of all hosts with -e weave_change_password=true.

    # If the name was removed before, the run may be a repetition, which `weave remove` recognises.
    - name: Refuse to remove hosts without a new password
      run_once: true
      when:
        - weave_mismatches == []
        - weave_leaving | map(attribute='nickname') | difference(weave_removed | map(attribute='nickname')) != []
      ansible.builtin.fail:
        msg: Nothing was changed, because the hosts in weave_remove know weave_password. Choose another.

    - name: Refuse a short new password
      run_once: true
      when: (weave_mismatches != [] or weave_members == []) and weave_password | string | length < 12
      ansible.builtin.fail:
        msg: Nothing was changed, because weave_password has fewer than 12 characters.

    - name: Refuse to give a new password to hosts that the inventory lacks
      vars:
        known: >-
          {{ weave_ids + weave_state.departed + (weave_removed + weave_leaving) | map(attribute='id') | list }}
        # These could not report their IDs.
        absent: "{{ groups.weave | reject('in', weave_members) | list }}"
        strangers: >-
          {{ weave_state.mesh.peers | rejectattr('id', 'in', known) | rejectattr('nickname', 'in', absent) | list }}
      when: inventory_hostname in weave_members and weave_plan.password_differs and strangers != []
      ansible.builtin.fail:
        msg: >-
          Nothing was changed, because these hosts would get the new password, but are not in the inventory:
          {{ strangers | items2dict(key_name='id', value_name='nickname') }}.
          Add them under these names, or add their IDs to weave_remove.

    # The plugin has its own copy, so this does not disturb it.
    - name: Install the command
      ansible.builtin.copy:
        src: "{{ weave_binary }}"
        dest: "{{ weave }}"
        mode: "0755"

    - name: Update the mesh through one host
      when: inventory_hostname in weave_members[:1] and (weave_plan.password_differs or weave_names != [])
      vars:
        arguments: "{{ ['remove'] + weave_names if weave_names else ['password', '--change'] }}"
      block:
        - name: Replace the password
          when: not ansible_check_mode
          ansible.builtin.command:
            argv: "{{ [weave] + arguments + ['--stdin', '--yes', '--json'] }}"
            stdin: "{{ weave_password }}"
          register: result
          no_log: true
          changed_when: result.rc == 0 and (result.stdout | from_json).changed
          failed_when: false

        - &show
          name: Show the result
          when: not ansible_check_mode and (result.rc != 0 or result is changed)
          ansible.builtin.debug:
            msg: "{{ result.stderr_lines + (result.stdout | default('{}', true) | from_json).changes | default([]) }}"
          failed_when: result.rc != 0

        - name: Replace the password (dry run)
          when: ansible_check_mode and weave_plan.password_differs
          ansible.builtin.debug:
            msg: would have run `weave {{ arguments | join(' ') }}`
          changed_when: true

    - name: Launch (dry run)
      when: ansible_check_mode and weave_plan.changed
      ansible.builtin.debug:
        msg:
          would have: >-
            {{ weave_plan.changes if weave_other_changes is skipped
               else (weave_other_changes.stdout | from_json).changes + ['stored the new password'] }}
      changed_when: true

- name: Launch one host at a time, and stop at the first failure
  hosts: weave:&weave_admitted
  become: true
  gather_facts: false
  serial: 1
  vars: *shared

  tasks:
    - name: Launch
      when: not ansible_check_mode
      vars:
        # The first host of a new mesh has nobody to wait for.
        is_first: "{{ inventory_hostname == weave_hosts[0] and weave_members in [[], [inventory_hostname]] }}"
      ansible.builtin.shell:
        cmd: >-
          WEAVE_PASSWORD=$(cat) {{ weave }} launch --json {{ '' if is_first | bool else '--wait=2m' }}
          {{ weave_arguments }}
        stdin: "{{ weave_password }}"
      register: result
      no_log: true
      changed_when: result.rc == 0 and (result.stdout | from_json).changed
      failed_when: false

    - *show
