- name: Create a Kubefort cluster and join its hosts
  hosts: control_plane:workers
  become: true
  vars:
    # Without pipelining, Ansible writes the arguments of a task, and so the token, to temporary files.
    ansible_pipelining: true
    package_copy: /root/{{ kubefort_package | basename }}
  tasks:
    - name: Check whether the host is enrolled
      ansible.builtin.stat: {path: /var/lib/kubefort/spec.json, get_checksum: false}
      register: enrolment

    - name: Check whether the first host is enrolled  # --limit can leave it out of the task above
      ansible.builtin.stat: {path: /var/lib/kubefort/spec.json, get_checksum: false}
      delegate_to: "{{ kubefort_first_host }}"
      run_once: true
      register: first_enrolment

    - name: Refuse to create a second cluster
      ansible.builtin.assert:
        that: first_enrolment.stat.exists
        fail_msg: This host is in a cluster, but {{ kubefort_first_host }} is not. Correct kubefort_first_host.
      when: enrolment.stat.exists
      any_errors_fatal: true

    - name: Install Kubefort
      when: not enrolment.stat.exists  # `kfctl self-upgrade` changes the version of the other hosts
      block:
        - name: Copy the package
          ansible.builtin.copy: {src: "{{ kubefort_package }}", dest: "{{ package_copy }}", mode: "0644"}
        - name: Install the .deb
          ansible.builtin.apt: {deb: "{{ package_copy }}", update_cache: true}
          when: ansible_facts.pkg_mgr == 'apt'
        - name: Install the .rpm
          ansible.builtin.dnf: {name: "{{ package_copy }}", disable_gpg_check: true}  # `make packages` does not sign
          when: ansible_facts.pkg_mgr != 'apt'

    - name: Build the cluster
      block:
        - name: Create the cluster
          ansible.builtin.command:  # flock waits for the command of an interrupted run
            argv: "{{ ['flock', '/run/kubefort-init.lock', 'kfctl', 'init', '-o', 'json'] + kubefort_init_flags }}"
          delegate_to: "{{ kubefort_first_host }}"
          run_once: true
          no_log: true  # the output has tokens
          register: init
          changed_when: init.rc == 0 and (init.stdout_lines[-1] | from_json).status != 'unchanged'

        - name: List the hosts and the operations
          ansible.builtin.command: kfctl {{ item }} -o json
          loop: [nodes, operation list]
          delegate_to: "{{ kubefort_first_host }}"
          run_once: true
          register: lists
          changed_when: false

        - name: Create a token, unless the host has joined
          vars:
            node: "{{ ansible_facts.nodename | lower }}"
            host_role: "{{ 'control-plane' if 'control_plane' in group_names else 'worker' }}"
            token_flags: "{{ kubefort_token_flags | default([]) }}"
            stages: "{{ lists.results[0].stdout | from_json | items2dict('name', 'stage') }}"
            joins: "{{ lists.results[1].stdout | from_json | selectattr('kind', '==', 'join') }}"
            last_join: "{{ (joins | items2dict('requestedBy', 'status')).get('host/' ~ node, 'succeeded') }}"
          when: not enrolment.stat.exists and inventory_hostname != kubefort_first_host
            or stages.get(node) != 'node' or last_join != 'succeeded'
          ansible.builtin.command:
            argv: "{{ ['kfctl', 'token', 'create', '--role', host_role, '--ttl', '2h', '-o', 'json'] + token_flags }}"
          delegate_to: "{{ kubefort_first_host }}"
          no_log: true
          register: new_token

        - name: Join the host, or resume its join
          vars:
            created: "{{ new_token.stdout | from_json }}"
          when: new_token is not skipped
          ansible.builtin.command:  # "--token-file -" reads the token from standard input
            cmd: "{{ created.joinCommand | replace(created.token, '-') | replace('--token', '--token-file') }} --wait 5m"
            stdin: "{{ created.token }}"
          no_log: true
      rescue:
        - name: Show the error that no_log has hidden  # kfctl prints tokens only to standard output
          ansible.builtin.fail:
            msg: "{{ ansible_failed_result.stderr | default(ansible_failed_result.msg) }}"
