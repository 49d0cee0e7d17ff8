// Prints what the container's seccomp filter does with each system call, without executing any of them.
//
// The probe adds a second filter, which sends calls with a marked argument to a child process. An error from the container's
// filter takes precedence over that (seccomp(2)), so the child answers exactly the calls that the container may make.
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#define MARK 0x5ecc0a11L
#define ANSWER ENOANO
#define CALLS 512

// Returns the process that answers the marked calls.
static pid_t intercept(void) {
    struct sock_filter filter[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, args[4])),
        BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, MARK, 0, 1),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog program = {sizeof filter / sizeof *filter, filter};
    prctl(PR_SET_NO_NEW_PRIVS, 1L, 0L, 0L, 0L);
    int listener = syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &program, 0L, 0L);
    if (listener < 0) err(1, "seccomp");

    pid_t child = fork();
    if (child < 0) err(1, "fork");
    while (child == 0) {
        struct seccomp_notif call = {0};
        if (ioctl(listener, SECCOMP_IOCTL_NOTIF_RECV, &call) < 0) err(1, "receiving a call");
        struct seccomp_notif_resp response = {.id = call.id, .error = -ANSWER};
        ioctl(listener, SECCOMP_IOCTL_NOTIF_SEND, &response);
    }

    close(listener);
    return child;
}

static void report(const char *kind, long value, int error) {
    const char *verdict = error == EPERM ? "EPERM" : error == ENOSYS ? "ENOSYS" : "allowed";
    printf("%s %ld=%s\n", kind, value, verdict);
}

static int attempt(long number, long argument) {
    syscall(number, argument, 0L, 0L, 0L, MARK, 0L);
    int error = errno;

    // This call clears the mark from its register.
    syscall(SYS_getpid, 0L, 0L, 0L, 0L, 0L, 0L);
    return error;
}

#ifdef __x86_64__
static int attempt_32_bit(int number, int argument) {
    int result;
    __asm__ volatile("int $0x80" : "=a"(result) : "0"(number), "b"(argument), "D"(MARK) : "memory", "r8", "r9", "r10", "r11");
    return -result;
}
#endif

// Tries the calls of 32-bit x86 in a child process, which a kernel without them kills.
static void probe_32_bit(void) {
#ifdef __x86_64__
    pid_t child = fork();
    if (child != 0) {
        waitpid(child, NULL, 0);
        return;
    }

    for (int number = 0; number < CALLS; number++) report("call32", number, attempt_32_bit(number, 0));
    for (int operation = 1; operation <= 20; operation++) report("socketcall32", operation, attempt_32_bit(102, operation));
    for (int family = 0; family < 46; family++) report("socket32", family, attempt_32_bit(359, family));
    fflush(stdout);
    _exit(0);
#endif
}

int main(void) {
    pid_t child = intercept();
    probe_32_bit();

    for (long number = 0; number < CALLS; number++) {
        // On x86-64, these are uretprobe and uprobe, which the kernel exempts from filters.
        if (number != 335 && number != 336) report("call", number, attempt(number, 0));
    }
    for (long family = 0; family < 46; family++) report("socket", family, attempt(SYS_socket, family));
    for (long bit = 0; bit < 32; bit++) {
        report("clone-bit", bit, attempt(SYS_clone, 1L << bit));
        report("personality-bit", bit, attempt(SYS_personality, 1L << bit));
    }
    report("socket-upper-half", 38, attempt(SYS_socket, 1L << 32 | 38));

    kill(child, SIGKILL);
    return 0;
}
