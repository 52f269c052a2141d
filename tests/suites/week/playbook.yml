- hosts: all
  tasks:
    - ansible.builtin.copy:
        content: "Welcome to {{ ansible_facts.hostname }}\n"
        dest: /etc/motd
      notify: Restart the till
  handlers:
    - name: Restart the till
      ansible.builtin.service:
        name: till
        state: restarted
