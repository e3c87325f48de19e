package tollkeeper;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.ByteArrayInputStream;
import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.Signature;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.Map;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManagerFactory;

/** The contents of a certificate directory. The certificate and the key may both be null. */
record PemFiles(String authorities, String certificate, String key) {
  private static final Pattern KEY =
      Pattern.compile("-----BEGIN (RSA |EC )?PRIVATE KEY-----([^-]+)-----END");
  private static final int DER_SEQUENCE = 0x30;
  private static final int DER_OCTET_STRING = 0x04;
  private static final byte[] DER_VERSION_0 = {2, 1, 0};

  static PemFiles read(Path directory) throws IOException {
    String authorities = Files.readString(directory.resolve("ca.crt"), ISO_8859_1);
    Path certificate = directory.resolve("tls.crt");
    Path key = directory.resolve("tls.key");
    if (Files.notExists(certificate) && Files.notExists(key)) {
      return new PemFiles(authorities, null, null);
    }
    return new PemFiles(
        authorities, Files.readString(certificate, ISO_8859_1), Files.readString(key, ISO_8859_1));
  }

  SSLContext toContext() throws GeneralSecurityException, IOException {
    KeyStore trusted = emptyStore();
    for (Certificate authority : certificates("ca.crt", authorities)) {
      trusted.setCertificateEntry("ca" + trusted.size(), authority);
    }
    var trust = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    trust.init(trusted);

    KeyStore own = emptyStore();
    if (certificate != null) {
      Certificate[] chain = certificates("tls.crt", certificate);
      own.setKeyEntry("client", privateKey(chain[0].getPublicKey()), new char[0], chain);
    }
    var keys = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    keys.init(own, new char[0]);

    SSLContext context = SSLContext.getInstance("TLS");
    context.init(keys.getKeyManagers(), trust.getTrustManagers(), null);
    return context;
  }

  /** Returns a store that stays in memory. PKCS12 would spend time on deriving a key. */
  private static KeyStore emptyStore() throws GeneralSecurityException, IOException {
    KeyStore store = KeyStore.getInstance("JKS");
    store.load(null, null);
    return store;
  }

  private static Certificate[] certificates(String file, String pem)
      throws GeneralSecurityException {
    Certificate[] found =
        CertificateFactory.getInstance("X.509")
            .generateCertificates(new ByteArrayInputStream(pem.getBytes(ISO_8859_1)))
            .toArray(new Certificate[0]);
    if (found.length == 0) {
      throw new GeneralSecurityException(file + " has no certificate");
    }
    return found;
  }

  private PrivateKey privateKey(PublicKey publicKey) throws GeneralSecurityException {
    Matcher pem = KEY.matcher(key);
    if (!pem.find()) {
      throw new GeneralSecurityException("tls.key has no unencrypted private key");
    }
    byte[] der = Base64.getMimeDecoder().decode(pem.group(2));
    var pkcs8 = new PKCS8EncodedKeySpec(pem.group(1) == null ? der : toPkcs8(der, publicKey));
    PrivateKey privateKey = KeyFactory.getInstance(publicKey.getAlgorithm()).generatePrivate(pkcs8);
    requirePair(privateKey, publicKey);
    return privateKey;
  }

  /** Detects a directory in which only one of the two files has been replaced. */
  private static void requirePair(PrivateKey privateKey, PublicKey publicKey)
      throws GeneralSecurityException {
    String algorithm = publicKey.getAlgorithm();
    Signature signature =
        Signature.getInstance(
            Map.of("EC", "SHA256withECDSA", "RSA", "SHA256withRSA")
                .getOrDefault(algorithm, algorithm));
    signature.initSign(privateKey);
    signature.update((byte) 0);
    byte[] signed = signature.sign();
    signature.initVerify(publicKey);
    signature.update((byte) 0);
    if (!signature.verify(signed)) {
      throw new GeneralSecurityException("tls.key does not match tls.crt");
    }
  }

  /**
   * Wraps a PKCS #1 or SEC 1 key, which Java cannot read, in PKCS #8. The algorithm identifier is
   * the first element of the encoded public key, and is short enough for a one-byte length.
   */
  private static byte[] toPkcs8(byte[] key, PublicKey publicKey) {
    byte[] info = publicKey.getEncoded();
    int start = 2 + (info[1] < 0 ? info[1] & 0x7F : 0);
    ByteArrayOutputStream content = new ByteArrayOutputStream();
    content.writeBytes(DER_VERSION_0);
    content.write(info, start, 2 + info[start + 1]);
    content.writeBytes(der(DER_OCTET_STRING, key));
    return der(DER_SEQUENCE, content.toByteArray());
  }

  private static byte[] der(int tag, byte[] content) {
    ByteArrayOutputStream out = new ByteArrayOutputStream();
    out.write(tag);
    if (content.length > 0xFF) {
      out.write(0x82);
      out.write(content.length >> 8);
    } else if (content.length > 0x7F) {
      out.write(0x81);
    }
    out.write(content.length);
    out.writeBytes(content);
    return out.toByteArray();
  }
}
