/* The program of the capabilities in tests/suites/windows.
 *
 *   probe tree      starts `probe parent`, which starts `probe stay` and exits; then waits for ever
 *   probe leave     the same, but exits once the grandchild runs
 *   probe alive     exits with 0 while a `probe stay` runs
 *   probe show ...  prints its arguments, its input, and whether it has a console window
 *   probe kill PID  kills a process
 */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <windows.h>

#define STAYING "Global\\probe-stay"

static BOOL alive(void) {
    HANDLE event = OpenEventA(SYNCHRONIZE, FALSE, STAYING);
    return event && CloseHandle(event);
}

/* Leaves the job if it may, as a program that starts a background service does. */
static void start(const char *mode) {
    char self[MAX_PATH], line[32];
    STARTUPINFOA startup = {.cb = sizeof startup};
    PROCESS_INFORMATION made;
    GetModuleFileNameA(NULL, self, sizeof self);
    snprintf(line, sizeof line, "probe %s", mode);
    if (!CreateProcessA(self, line, NULL, NULL, FALSE, DETACHED_PROCESS | CREATE_BREAKAWAY_FROM_JOB, NULL, NULL, &startup, &made) &&
        !CreateProcessA(self, line, NULL, NULL, FALSE, DETACHED_PROCESS, NULL, NULL, &startup, &made))
        exit(3);
}

int main(int count, char **words) {
    const char *mode = count > 1 ? words[1] : "";
    if (!strcmp(mode, "alive")) return !alive();
    if (!strcmp(mode, "kill") && count == 3) return !TerminateProcess(OpenProcess(PROCESS_TERMINATE, FALSE, atoi(words[2])), 9);
    if (!strcmp(mode, "show")) {
        for (int at = 2; at < count; at++) printf("[%s]", words[at]);
        for (int byte; (byte = getchar()) != EOF;) putchar(byte);
        printf(" window=%d root=%d secret=%d", GetConsoleWindow() != NULL, !!getenv("SystemRoot"), !!getenv("AGENT_SECRET"));
        return 0;
    }
    if (!strcmp(mode, "parent")) {
        start("stay");
        return 0;
    }
    if (!strcmp(mode, "stay")) {
        CreateEventA(NULL, TRUE, FALSE, STAYING);
    } else {
        start("parent");
        while (!alive()) Sleep(20);
        fputs("the grandchild runs\n", stderr);
        fflush(stderr);
        if (!strcmp(mode, "leave")) return 0;
    }
    Sleep(INFINITE);
}
