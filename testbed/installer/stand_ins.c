// Stands in for `curl [-o FILE] URL...` and for `certutil -hashfile FILE SHA256`, which Wine lacks.
// This is not Python, which does not start under Wine 8 if its output goes to a file.
#include <fcntl.h>
#include <io.h>
#include <stdio.h>
#include <string.h>
#include <windows.h>
#include <wininet.h>

static BYTE buffer[1 << 16];

static int print_hash(const char* path) {
    HCRYPTPROV provider;
    HCRYPTHASH hash;
    DWORD size;
    FILE* file = fopen(path, "rb");
    if (!file) return 1;
    CryptAcquireContextA(&provider, NULL, NULL, PROV_RSA_AES, CRYPT_VERIFYCONTEXT);
    CryptCreateHash(provider, CALG_SHA_256, 0, 0, &hash);
    while ((size = fread(buffer, 1, sizeof buffer, file))) CryptHashData(hash, buffer, size, 0);
    size = sizeof buffer;
    CryptGetHashParam(hash, HP_HASHVAL, buffer, &size, 0);
    printf("SHA256 hash of %s:\n", path);
    for (DWORD i = 0; i < size; i++) printf("%02x", buffer[i]);
    printf("\nCertUtil: -hashfile command completed successfully.\n");
    return 0;
}

int main(int argc, char** argv) {
    if (strcmp(argv[1], "-hashfile") == 0) return print_hash(argv[2]);
    HINTERNET session = InternetOpenA("curl", INTERNET_OPEN_TYPE_DIRECT, NULL, NULL, 0);
    _setmode(_fileno(stdout), _O_BINARY);
    for (int i = 1; i < argc; i++) {
        if (strcmp(argv[i], "-o") == 0) freopen(argv[i + 1], "wb", stdout);
        if (strncmp(argv[i], "http", 4) != 0) continue;
        DWORD flags = INTERNET_FLAG_RELOAD | INTERNET_FLAG_NO_CACHE_WRITE;
        HINTERNET response = InternetOpenUrlA(session, argv[i], NULL, 0, flags, 0);
        if (!response) return 1;
        DWORD size;
        while (InternetReadFile(response, buffer, sizeof buffer, &size) && size) fwrite(buffer, 1, size, stdout);
    }
    return 0;
}
